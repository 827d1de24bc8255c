//! What clients and shards share of a summary of rows: its limit and its checksum.

const KEYS_MAX: usize = 64 << 10;
/// Rows that are on disk must be read within one attempt's timeout.
const ROW_BYTES_MAX: usize = 4 << 20;

/// How many keys one request may have.
#[must_use]
pub fn keys_max(dim: usize) -> usize {
    (ROW_BYTES_MAX / 4 / dim.max(1)).min(KEYS_MAX)
}

/// That of `SummaryReply`.
#[must_use]
pub fn checksum(keys: &[u8], values: &[u8]) -> u32 {
    let mut crc32 = crc32fast::Hasher::new();
    crc32.update(keys);
    crc32.update(values);
    crc32.finalize()
}
