//! The rows of a state that a run on resident rows overwrites in place. It is a stored format.
//!
//! A float whose bit 30 is clear is finite, so each float holds 31 bits. A row is 32 stripes of 128 floats. The first 31 have the
//! state's little-endian words without that bit, and the last one collects it from each column.

use super::DIM;

const COLUMNS: usize = 128;
const STRIPES: usize = DIM as usize / COLUMNS - 1;
const STRIPE_BYTES: usize = COLUMNS * size_of::<u32>();
/// The bytes that a row holds.
pub const ROW_BYTES: usize = STRIPES * STRIPE_BYTES;
const FORBIDDEN: u32 = 30;

/// The bit of the last stripe that has this stripe's.
fn place_of(stripe: u32) -> u32 {
    stripe + u32::from(stripe >= FORBIDDEN)
}

/// Fills the rows that hold `bytes` and then zeros.
pub fn pack(bytes: &[u8], rows: &mut [[f32; DIM as usize]]) {
    let (whole, rest) = bytes.as_chunks::<ROW_BYTES>();
    let mut last = [0; ROW_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    for (bytes, row) in whole.iter().chain([&last]).zip(rows) {
        let (stripes, _) = row.as_chunks_mut::<COLUMNS>();
        let mut collected = [0; COLUMNS];
        for (number, (stripe, bytes)) in
            (0..).zip(stripes.iter_mut().zip(bytes.as_chunks::<STRIPE_BYTES>().0))
        {
            for ((float, word), bits) in stripe.iter_mut().zip(bytes.as_chunks().0).zip(&mut collected) {
                let word = u32::from_le_bytes(*word);
                *float = f32::from_bits(word & !(1 << FORBIDDEN));
                *bits |= (word >> FORBIDDEN & 1) << place_of(number);
            }
        }
        stripes[STRIPES] = collected.map(f32::from_bits);
    }
}

/// Writes the bytes of each row.
pub fn unpack(rows: &[[f32; DIM as usize]], bytes: &mut [[u8; ROW_BYTES]]) {
    for (row, bytes) in rows.iter().zip(bytes) {
        let (stripes, _) = row.as_chunks::<COLUMNS>();
        for (number, (stripe, bytes)) in
            (0..).zip(stripes.iter().zip(bytes.as_chunks_mut::<STRIPE_BYTES>().0))
        {
            for ((float, word), bits) in stripe.iter().zip(bytes.as_chunks_mut().0).zip(&stripes[STRIPES]) {
                *word =
                    (float.to_bits() | (bits.to_bits() >> place_of(number) & 1) << FORBIDDEN).to_le_bytes();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_become_finite_floats_and_return() {
        let mixed = (0u32..).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8);
        for size in [1, ROW_BYTES - 1, ROW_BYTES, 2 * ROW_BYTES + 5] {
            for mut bytes in [vec![0xff; size], mixed.clone().take(size).collect()] {
                let mut rows = vec![[f32::NAN; DIM as usize]; size.div_ceil(ROW_BYTES)];
                pack(&bytes, &mut rows);
                assert!(rows.as_flattened().iter().all(|float| float.is_finite()));
                let mut unpacked = vec![[1; ROW_BYTES]; rows.len()];
                unpack(&rows, &mut unpacked);
                bytes.resize(rows.len() * ROW_BYTES, 0);
                assert!(unpacked.as_flattened() == bytes);
            }
        }
    }

    #[test]
    fn the_layout_stays_as_it_is() {
        let mut bytes = [0; ROW_BYTES];
        bytes[..4].copy_from_slice(&[1, 2, 3, 0xc4]);
        bytes[ROW_BYTES - 1] = 0x40;
        let mut rows = [[0.0; DIM as usize]];
        pack(&bytes, &mut rows);
        let words = rows[0].iter().map(|float| float.to_bits()).enumerate();
        let expected = [(0, 0x8403_0201), (3968, 1), (4095, 1 << 31)];
        assert_eq!(Vec::from_iter(words.filter(|(_, word)| *word != 0)), expected);
    }
}
