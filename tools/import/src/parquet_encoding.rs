//! The parts of Parquet's encodings that decide how much memory a page takes when it is decoded.

use parquet::basic::Encoding;
use parquet::column::page::Page;
use parquet::schema::types::ColumnDescriptor;

pub(crate) fn varint(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80)?;
    Some(rest.split_off(..=last)?.iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Takes a four-byte length and that many bytes, and returns both.
pub(crate) fn prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    rest.split_off(..4 + little_endian(rest.get(..4)?) as usize)
}

/// The repetition levels of a data page, if they are run-length encoded, and its values.
pub(crate) fn sections<'a>(page: &'a Page, column: &ColumnDescriptor) -> Option<(&'a [u8], &'a [u8])> {
    let mut rest = &page.buffer()[..];
    let repetitions = match *page {
        Page::DataPage { num_values, rep_level_encoding, def_level_encoding, .. } => {
            let mut levels = |most: i16, encoding| match most.checked_ilog2() {
                None => Some(&[][..]),
                Some(_) if encoding == Encoding::RLE => prefixed(&mut rest).map(|levels| &levels[4..]),
                Some(top) => {
                    rest.split_off(..(num_values as usize * (top as usize + 1)).div_ceil(8)).map(|_| &[][..])
                }
            };
            let repetitions = levels(column.max_rep_level(), rep_level_encoding)?;
            levels(column.max_def_level(), def_level_encoding)?;
            repetitions
        }
        Page::DataPageV2 { rep_levels_byte_len, def_levels_byte_len, .. } => {
            let repetitions = rest.split_off(..rep_levels_byte_len as usize)?;
            rest.split_off(..def_levels_byte_len as usize)?;
            repetitions
        }
        Page::DictionaryPage { .. } => return None,
    };
    Some((repetitions, rest))
}

/// Numbers of up to 32 `bits`, in repeated and bit-packed runs. Ends early if the input does.
pub(crate) fn runs(mut rest: &[u8], bits: usize) -> impl Iterator<Item = u64> {
    let runs = std::iter::from_fn(move || {
        let header = u32::try_from(varint(&mut rest)?).ok().filter(|_| bits <= 32)? as usize;
        let (count, stride, length) = if header & 1 == 1 {
            (header / 2 * 8, bits, rest.len().min(header / 2 * bits))
        } else {
            (header / 2, 0, bits.div_ceil(8))
        };
        let bytes = rest.split_off(..length)?;
        Some((0..count).map_while(move |at| {
            let first = at * stride;
            Some(
                little_endian(bytes.get(first / 8..(first + bits).div_ceil(8))?) >> (first % 8)
                    & ((1 << bits) - 1),
            )
        }))
    });
    runs.flatten()
}

/// Skips delta-encoded integers, unless they are corrupt or more than `most`.
pub(crate) fn skip_deltas(rest: &mut &[u8], most: u64) -> Option<()> {
    let (per_block, miniblocks, count, _first) = (varint(rest)?, varint(rest)?, varint(rest)?, varint(rest)?);
    let per_miniblock = per_block.checked_div(miniblocks).filter(|_| count <= most)?;
    let mut left = count.saturating_sub(1);
    while left > 0 {
        varint(rest)?;
        for bits in rest.split_off(..miniblocks as usize)? {
            if left > 0 {
                rest.split_off(..(per_miniblock.checked_mul((*bits).into())? / 8) as usize)?;
            }
            left = left.saturating_sub(per_miniblock);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use proptest::prelude::*;

    use super::*;

    /// Three times 9, and then eight packed numbers of four bits.
    const RUNS: &[u8] = &[6, 9, 3, 0x21, 0x43, 0x65, 0xf7];
    /// Three numbers in one miniblock of one bit each, and a byte that follows them.
    const DELTAS: &[u8] = &[0x80, 1, 4, 3, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 77];

    #[test]
    fn the_samples_decode() {
        assert_eq!(runs(RUNS, 4).collect::<Vec<_>>(), [9, 9, 9, 1, 2, 3, 4, 5, 6, 7, 15]);
        let mut rest = DELTAS;
        assert_eq!((skip_deltas(&mut rest, 3), rest), (Some(()), &[77][..]));
        assert_eq!(skip_deltas(&mut { DELTAS }, 2), None);
    }

    proptest! {
        #[test]
        fn fuzz_parquet_encodings(
            bytes in bytes_or_damaged(prop_oneof![Just(RUNS.to_vec()), Just(DELTAS.to_vec())]),
            bits in 0..40_usize,
        ) {
            prop_assert!(runs(&bytes, bits).take(4096).all(|number| number >> bits == 0));
            skip_deltas(&mut &bytes[..], u64::MAX);
            prefixed(&mut &bytes[..]);
        }
    }
}
