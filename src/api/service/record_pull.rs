//! Reads a shard's pull of whole records, and makes the reply.

use bytes::BytesMut;
use evershard_proto::v1::{ShardPull, ShardRows};
use evershard_shard::read::Reader;

use super::RequestError;
use super::pull_reply::read_error;

/// `pull` has passed `check_sections`. Blocks on the disk if it `may_read_disk`, and otherwise returns `None` if some records are
/// there.
pub(super) fn read(
    reader: &Reader,
    pull: &ShardPull,
    may_read_disk: bool,
) -> Result<Option<ShardRows>, RequestError> {
    let index = reader.applied();
    let mut records = BytesMut::new();
    let mut marks = BytesMut::new();
    let mut keys = &pull.keys[..];
    for (table, count) in pull.tables.iter().zip(&pull.counts) {
        let own = keys.split_off(..*count as usize * 8).unwrap_or_default();
        let pulled = reader.pull_records(*table, own, may_read_disk, (&mut records, &mut marks));
        if !pulled.map_err(|error| read_error(pull.group, &error))? {
            return Ok(None);
        }
    }
    Ok(Some(ShardRows {
        index,
        rows_crc32: crc32fast::hash(&records),
        rows: records.freeze(),
        marks: marks.freeze(),
        encodings: vec![0; pull.tables.len()],
        ..ShardRows::default()
    }))
}
