//! Pulls of whole records, for a worker that updates them itself.

use bytes::{BufMut, BytesMut};
use evershard_proto::record::{self, HEAD_WORDS};
use evershard_storage::table::RowRef;

use super::reader::keys_in;
use super::{ReadError, Reader};
use crate::state::visit_records;

impl Reader {
    /// Appends the [records](record) of those `keys` that have one, in their order, and a mark for each key that says whether it
    /// has. Blocks on the disk if it `may_read_disk`, and otherwise returns false if some are there.
    ///
    /// # Errors
    /// [`ReadError`]. What was appended is of no use then, nor after false.
    pub fn pull_records(
        &self,
        table: u32,
        keys: &[u8],
        may_read_disk: bool,
        (records, marks): (&mut BytesMut, &mut BytesMut),
    ) -> Result<bool, ReadError> {
        let schema = self.check(table, keys)?;
        let keys = Vec::from_iter(keys_in(keys));
        let bytes = (HEAD_WORDS + schema.shape().floats()) * 4;
        let (start, first_mark) = (records.len(), marks.len());
        marks.put_bytes(0, keys.len());
        let mut positions = Vec::new();
        let take = |at: usize, row: RowRef<'_>, is_expired: bool| {
            if !row.is_tombstone() && !is_expired {
                let end = records.len();
                records.put_bytes(0, bytes);
                record::write((row.header().steps, row.header().flags), row.stored(), &mut records[end..]);
                marks[first_mark + at] = 1;
                positions.push(at);
            }
        };
        let failed = |reason: String| ReadError::Disk { table, reason };
        let visited = visit_records(&self.rows, &schema, &keys, may_read_disk, take);
        let is_whole = visited.map_err(|error| failed(error.to_string()))?;
        if !is_whole && may_read_disk {
            return Err(failed("the table changed meanwhile".to_owned()));
        }
        if !positions.is_sorted() {
            // Those from the disk came last.
            let unsorted = records.split_off(start);
            let mut sorted = Vec::from_iter(positions.into_iter().zip(unsorted.chunks_exact(bytes)));
            sorted.sort_unstable_by_key(|(at, _)| *at);
            sorted.into_iter().for_each(|(_, record)| records.put_slice(record));
        }
        Ok(is_whole)
    }
}
