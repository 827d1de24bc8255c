//! The row counts of a replica, saved by a flush so that a restart need not scan its tables for them.
//!
//! A flush copies rows while they change, so its store matches no single log index. The counts do: they are taken after the
//! copy, at an index that no stored row is ahead of, and are used when the replay reaches that index. Without a file that
//! fits, as after a snapshot was installed, the warm-up counts the rows.
//!
//! A [durable file](evershard_storage::durable_file) of magic `EVCOUNTS`, version 1. Its body, little-endian:
//!
//! ```text
//! index u64 | each table: number u32 | rows u64
//! ```

use std::path::Path;

use evershard_storage::durable_file::{self, DurableFileError};

const MAGIC: [u8; 8] = *b"EVCOUNTS";
const VERSION: u32 = 1;
const FILE_NAME: &str = "row-counts";
const ENTRY_BYTES: usize = 12;

/// The live rows of tables as of one log index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SavedCounts {
    pub(crate) index: u64,
    pub(super) tables: Vec<(u32, u64)>,
}

impl SavedCounts {
    /// Those in a replica's folder, or none. Blocks on the disk.
    pub(super) fn read(folder: &Path) -> Self {
        let body = durable_file::read(&folder.join(FILE_NAME), MAGIC, VERSION).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the saved row counts; counting the rows instead");
            None
        });
        body.and_then(|body| Self::decode(&body)).unwrap_or_default()
    }

    /// The log must be durable up to the index. Blocks on the disk.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), DurableFileError> {
        durable_file::write(&folder.join(FILE_NAME), MAGIC, VERSION, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.index.to_le_bytes().to_vec();
        for (table, rows) in &self.tables {
            bytes.extend(table.to_le_bytes());
            bytes.extend(rows.to_le_bytes());
        }
        bytes
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (index, entries) = body.split_first_chunk()?;
        let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
        let table = |&[a, b, c, d, rows @ ..]: &[u8; ENTRY_BYTES]| {
            (u32::from_le_bytes([a, b, c, d]), u64::from_le_bytes(rows))
        };
        let tables = entries.iter().map(table).collect();
        rest.is_empty().then_some(SavedCounts { index: u64::from_le_bytes(*index), tables })
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use evershard_formats::golden::server_golden;
    use proptest::prelude::*;

    use super::*;

    fn sample() -> SavedCounts {
        SavedCounts { index: 9, tables: vec![(1, 7), (2, 1 << 40)] }
    }

    #[test]
    fn version_1_stays_as_it_is() {
        assert_eq!(
            SavedCounts::decode(&server_golden("row-counts-1.bin", &sample().encode())),
            Some(sample())
        );
    }

    proptest! {
        #[test]
        fn fuzz_row_counts(bytes in bytes_or_damaged(Just(sample().encode()))) {
            if let Some(counts) = SavedCounts::decode(&bytes) {
                prop_assert_eq!(counts.encode(), bytes);
            }
        }
    }
}
