//! Reads a piece of one table as log entries for another.

use evershard_model::{Conversion, RowUse, TableSchema, UnfitWeight};
use evershard_proto::key::{id_of, key_of};
use evershard_proto::limits::PUSH_BODY_BYTES_MAX;
use evershard_proto::load_body::{LoadBody, LoadBodyBuilder, LoadShape};
use evershard_proto::v1::CopyRowsRequest;
use evershard_storage::table::{RowHeader, RowRef, RowShape};

use super::{Parts, ReadError, Reader};
use crate::state::Fetched;

/// The floats of a piece, in the wider of the two tables.
const PIECE_FLOATS: usize = 1 << 20;
/// Narrow rows take more for their headers than for their floats.
const PIECE_ROWS_MAX: usize = 1 << 16;

/// Converted records.
#[derive(Debug)]
pub struct CopiedPiece {
    /// The log index that they are of.
    pub index: u64,
    /// The source's key to continue from, unless the request is complete.
    pub next_key: Option<u64>,
    /// The first id whose weights the target cannot store. The piece is incomplete then.
    pub unfit: Option<(u64, UnfitWeight)>,
    table: u32,
    shape: RowShape,
    /// Each record's key in the target and its place in `records`, ascending.
    keys: Vec<(u64, usize)>,
    records: Fetched,
}

impl Reader {
    /// The next piece of a request whose `weights` fit the target. `now` is for notes that the source lacks. Blocks on the disk.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn copy(
        &self,
        (source, target): (&TableSchema, &TableSchema),
        request: &CopyRowsRequest,
        now: RowUse,
    ) -> Result<CopiedPiece, ReadError> {
        let mut conversion = Conversion::new(source, target, request.with_state, now);
        let mut listed = request.weights.as_ref().map(|new| {
            let keys = new.keys.as_chunks().0.iter().map(|raw| u64::from_le_bytes(*raw));
            keys.zip(new.rows.chunks_exact(4 * target.dim() as usize)).peekable()
        });
        let mut records = Fetched::default();
        let mut keys = Vec::new();
        let mut weights = Vec::new();
        let mut floats = Vec::new();
        let mut unfit = None;
        let take = |key: u64, record: RowRef<'_>| {
            if let Some(listed) = listed.as_mut().filter(|_| record.is_live()) {
                while listed.next_if(|(earlier, _)| *earlier < key).is_some() {}
                let Some((_, raw)) = listed.next_if(|(listed, _)| *listed == key) else { return true };
                weights.clear();
                weights.extend(raw.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw)));
            }
            let id = id_of(source.number(), key);
            match conversion.convert(record, request.weights.as_ref().map(|_| &weights[..]), &mut floats) {
                Ok(steps) => {
                    records.push(0, RowHeader { steps, ..record.header() }, &floats);
                    keys.push((key_of(target.number(), id), keys.len()));
                }
                Err(weight) => unfit = unfit.or(Some((id, weight))),
            }
            true
        };
        let shape = target.shape();
        let rows_max = (PIECE_FLOATS / shape.floats().max(source.shape().floats())).clamp(1, PIECE_ROWS_MAX);
        let (index, next_key) =
            self.records(source, request.first_key..=request.last_key, rows_max, Parts::All, take)?;
        keys.sort_unstable();
        let next_key = next_key.filter(|key| *key <= request.last_key);
        Ok(CopiedPiece { index, next_key, unfit, table: target.number(), shape, keys, records })
    }
}

impl CopiedPiece {
    /// The bodies of the entries for the shard with these keys of the target.
    #[must_use]
    pub fn bodies(&self, first_key: u64, last_key: u64) -> Vec<LoadBody> {
        let RowShape { dim, state, notes } = self.shape;
        let new_body = || LoadBodyBuilder::new(self.table, LoadShape { dim, state, notes });
        let later = &self.keys[self.keys.partition_point(|(key, _)| *key < first_key)..];
        let mut bodies = Vec::new();
        let mut body = new_body();
        for (key, place) in later.iter().take_while(|(key, _)| *key <= last_key) {
            let (_, header, floats) = self.records.get(*place);
            body.push((*key, header.steps, header.flags), &[floats]);
            if body.bytes() >= PUSH_BODY_BYTES_MAX {
                bodies.push(std::mem::replace(&mut body, new_body()).finish());
            }
        }
        bodies.extend((!body.is_empty()).then(|| body.finish()));
        bodies
    }
}
