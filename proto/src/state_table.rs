//! The layout of the table that holds a job's local state as bytes. It is a stored format.
//!
//! Each float holds three bytes as an integer, which is exact and finite. `python/evershard/_local_state/table.py` writes the same
//! layout, and both are tested against `proto/golden/state-table.txt`. The states of a run on resident rows are [`packed`].
//!
//! ```text
//! a state's row:  rank (12 bits) | start of the state's digest (28) | position (24)
//! a note's row:   ffff ffff ffff | note (8 bits)                    | position (8)
//! ```

pub mod packed;

use std::ops::Range;

/// Floats per row.
pub const DIM: u32 = 4096;
/// The bytes that a row holds.
pub const ROW_BYTES: usize = 3 * DIM as usize;

const DIGEST_BITS: usize = 28;
const POSITION_BITS: usize = 24;
const FIRST_NOTE: u64 = 0xffff_ffff_ffff_0000;
const NOTE_ROWS: u64 = 256;

/// JSON that ends at a zero byte.
#[derive(Debug, Clone, Copy)]
pub enum Note {
    /// A run's random id, and the launches that have joined it.
    Identity = 0,
    /// A run's name, stages and tables.
    Description = 1,
    /// The stored states, for a reader that cannot ask the job.
    Index = 2,
    /// The start in which a rank has left by an exception.
    Left = 5,
    /// The Slurm task that has opened the run last.
    Task = 6,
    /// The description that a commit will put in force.
    Next = 7,
}

impl Note {
    /// The rows that it may use.
    #[must_use]
    pub fn ids(self) -> Range<u64> {
        let first = FIRST_NOTE + self as u64 * NOTE_ROWS;
        first..first + NOTE_ROWS
    }
}

/// The name of a job's state table. `None` if that would be too long, so that the Python package uses a digest.
#[must_use]
pub fn table_of(job: &str) -> Option<String> {
    Some(format!("evershard.state.{job}")).filter(|name| name.len() <= crate::limits::TABLE_NAME_BYTES_MAX)
}

/// Whether the table of this stored name has the local state of a job.
#[must_use]
pub fn is_local_state(name: &str) -> bool {
    crate::namespace::split(name).1.starts_with("evershard.state.")
}

/// The rows of a state of `size` bytes, and some more if it is packed. Empty unless `digest` is hexadecimal.
#[must_use]
pub fn state_ids(rank: u32, digest: &str, size: u64) -> Range<u64> {
    let prefix = digest.get(..DIGEST_BITS / 4).and_then(|prefix| u64::from_str_radix(prefix, 16).ok());
    let Some(prefix) = prefix else { return 0..0 };
    let first = (u64::from(rank) << DIGEST_BITS | prefix) << POSITION_BITS;
    first..first.saturating_add(size.div_ceil(ROW_BYTES as u64).min(1 << POSITION_BITS))
}

/// Writes the little-endian floats of one row, which holds `bytes` and then zeros.
///
/// # Panics
/// If `bytes` does not fit into a row.
pub fn encode_row(bytes: &[u8], floats: &mut [u8]) {
    // The extra byte lets one load read each triple.
    let mut padded = [0; ROW_BYTES + 1];
    padded[..ROW_BYTES][..bytes.len()].copy_from_slice(bytes);
    for (float, word) in floats.as_chunks_mut().0.iter_mut().zip(padded.array_windows().step_by(3)) {
        *float = ((i32::from_le_bytes(*word) & 0xff_ffff) as f32).to_le_bytes();
    }
}

/// The whole rows that hold `bytes`.
#[must_use]
pub fn floats_of(bytes: &[u8]) -> Vec<f32> {
    let mut floats = Vec::new();
    let mut encoded = [0; 4 * DIM as usize];
    for row in bytes.chunks(ROW_BYTES) {
        encode_row(row, &mut encoded);
        floats.extend(encoded.as_chunks().0.iter().map(|float| f32::from_le_bytes(*float)));
    }
    floats
}

/// The bytes that these floats hold.
#[must_use]
pub fn bytes_of(floats: &[f32]) -> Vec<u8> {
    floats.iter().flat_map(|float| (*float as u32).to_le_bytes().into_iter().take(3)).collect()
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::golden;

    use super::*;

    #[test]
    fn the_layout_stays_as_it_is() {
        let bytes = [1, 2, 3, 255, 255, 255, 7];
        let floats = floats_of(&bytes);
        assert_eq!(bytes_of(&floats)[..9], [1, 2, 3, 255, 255, 255, 7, 0, 0]);
        let layout = format!(
            "floats per row: {}\nbytes 010203ffffff07: {:?}\ndescription: {:x?}\nindex: {:x?}\n\
             rank 5, digest 0123456789, 12289 bytes: {:x?}\n",
            floats.len(),
            &floats[..4],
            Note::Description.ids(),
            Note::Index.ids(),
            state_ids(5, "0123456789", 12289),
        );
        let _ = golden(env!("CARGO_MANIFEST_DIR"), "state-table.txt", layout.as_bytes());
    }
}
