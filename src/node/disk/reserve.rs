//! The free space that a node keeps for one compaction.
//!
//! Removed rows leave the disk only when the rest of their store is copied. Without space for that copy, a full disk stays full.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use evershard_shard::flush::StoreSizes;

/// What to add to the low-water mark, when `free` bytes are above it. `used` measures the replicas' directories.
pub(super) fn for_compaction(stores: StoreSizes, free: u64, used: impl FnOnce() -> u64) -> u64 {
    // Files are up to an eighth larger than their rows.
    let output = stores.largest + stores.largest / 8;
    if free >= 2 * output {
        return 0;
    }
    // On a disk of the documented size, the usual compactions keep that much free, and pushes may use it in a burst.
    let used = used();
    if free + used >= 2 * stores.live + stores.largest {
        return 0;
    }
    // A running compaction is using the reserve, and must not stop the pushes.
    output.saturating_sub(used.saturating_sub(stores.stored))
}

/// Includes preallocated space. Ignores what it cannot read.
pub(crate) fn bytes_under(directory: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_under(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len().max(512 * metadata.blocks())),
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_of_the_documented_size_reserves_nothing() {
        for shards in [1, 2, 12] {
            let disk = 180 * shards + 80;
            for stored in 80 * shards..=disk {
                let stores = StoreSizes { stored, live: 80 * shards, largest: 80 };
                assert_eq!(for_compaction(stores, disk - stored, || stored), 0);
            }
        }
    }

    #[test]
    fn a_smaller_one_reserves_what_a_compaction_has_yet_to_write() {
        let stores = StoreSizes { stored: 1000, live: 960, largest: 80 };
        let after = |written: u64| for_compaction(stores, 100 - written, || 1000 + written);
        assert_eq!([0, 50, 95].map(after), [90, 40, 0]);
    }
}
