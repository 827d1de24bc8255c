//! Rows of a checkpoint on their way to the shards that they are of under another table number: a key is a hash of both.
//!
//! Memory: a few entries that are on their way, and for each shard the rows of the next.
//!
//! Not here: which tables, and what becomes of them (`some_tables`).

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::reader::{Batch, BatchRow, Selection, TableRows};
use evershard_checkpoint::target::Target;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_proto::digest::Digest;
use evershard_proto::key::{id_of, key_of};
use evershard_proto::limits::PUSH_BODY_BYTES_MAX;
use evershard_proto::load_body::{LoadBody, LoadBodyBuilder, LoadShape};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{ErrorKind, GroupPlacement};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::backup::target::target_error;

/// Entries that are on their way from one source.
const IN_FLIGHT: usize = 8;
/// Rows that wait for their entries to be full, over all shards: above it the fullest goes as it is.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// For an entry to be applied: a shard may be without a leader, or without room.
const APPLIED_WITHIN: Duration = Duration::from_mins(1);
/// Of a row in an entry, before its floats.
const ROW_HEAD_BYTES: usize = 16;

/// Rows of a table in a checkpoint, and where they go.
pub(super) struct Source<'a> {
    from: (&'a Target, &'a Content),
    keys: RangeInclusive<u64>,
    old: u32,
    new: u32,
    groups: &'a [GroupPlacement],
}

impl<'a> Source<'a> {
    pub(super) fn new(
        from: (&'a Target, &'a Content),
        old: u32,
        new: u32,
        groups: &'a [GroupPlacement],
    ) -> Self {
        Source { from, keys: 0..=u64::MAX, old, new, groups }
    }

    /// Of these keys in the checkpoint alone.
    pub(super) fn of_keys(self, keys: RangeInclusive<u64>) -> Self {
        Source { keys, ..self }
    }
}

/// What went.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Moved {
    /// Live ones.
    pub(super) rows: u64,
    /// Of all, as they were read.
    pub(super) read: Digest,
    /// Of the same, as they must be found.
    pub(super) written: Digest,
}

impl Moved {
    pub(super) fn merge(&mut self, other: &Moved) {
        self.rows += other.rows;
        self.read = self.read.merge(other.read);
        self.written = self.written.merge(other.written);
    }
}

/// Rows that wait for their entry.
#[derive(Debug, Default)]
struct Waiting {
    /// Key, steps, flags, and where its floats end.
    heads: Vec<(u64, u32, u32, usize)>,
    floats: Vec<f32>,
}

impl Waiting {
    fn bytes(&self) -> usize {
        self.heads.len() * ROW_HEAD_BYTES + self.floats.len() * 4
    }

    fn push(&mut self, key: u64, row: &BatchRow<'_>) {
        self.floats.extend_from_slice(row.values);
        self.floats.extend_from_slice(row.notes);
        self.heads.push((key, row.head.steps, row.head.flags, self.floats.len()));
    }

    /// The entry's rows, which ascend by key.
    fn take(&mut self, table: u32, shape: LoadShape) -> LoadBody {
        let Waiting { heads, floats } = std::mem::take(self);
        let start = |at: usize| at.checked_sub(1).map_or(0, |before| heads[before].3);
        let mut order: Vec<usize> = (0..heads.len()).collect();
        order.sort_unstable_by_key(|at| heads[*at].0);
        let mut body = LoadBodyBuilder::new(table, shape);
        for at in order {
            let (key, steps, flags, end) = heads[at];
            body.push((key, steps, flags), &[&floats[start(at)..end]]);
        }
        body.finish()
    }
}

/// Reads a source to its end, and puts every row into the log of its new shard. `tell` hears of rows and bytes that went.
///
/// # Errors
/// CORRUPT for what is not as the manifest says; UNAVAILABLE when the target or a shard does not answer.
pub(super) async fn move_rows(
    proposer: &Proposer,
    source: Source<'_>,
    tell: &(dyn Fn(u64, u64) + Sync),
) -> Result<Moved, RequestError> {
    let Source { from: (target, content), keys, old, new, groups } = source;
    let mut rows = TableRows::new(target, content, old, Selection { keys, counting: true });
    let (mut batch, mut moved) = (Batch::default(), Moved::default());
    let mut waiting: Vec<Waiting> = groups.iter().map(|_| Waiting::default()).collect();
    let mut waiting_bytes = 0;
    let mut sent = FuturesUnordered::new();
    let send = |group: u64, body: LoadBody| async move {
        proposer.propose_to_shard(group, &ShardCommand::Load(body), Instant::now() + APPLIED_WITHIN).await
    };
    while rows.next_batch(&mut batch).await.map_err(|error| target_error(&error))? {
        let Some(shape) = rows.shape() else { continue };
        let shape = LoadShape { dim: shape.dim, state: shape.state, notes: shape.notes };
        let (before, mut bytes) = (moved.rows, 0);
        for row in batch.rows() {
            let key = key_of(new, id_of(old, row.key));
            let floats = (row.values, row.notes);
            moved.rows += u64::from(row.head.is_live());
            moved.read.add(old, row.key, row.head.steps, row.weights, floats);
            moved.written.add(new, key, row.head.steps, row.weights, floats);
            let at = groups.partition_point(|group| group.range_end < key);
            let Some((rows_of_group, group)) = waiting.get_mut(at).zip(groups.get(at)) else {
                return Err(RequestError::new(
                    ErrorKind::Internal,
                    "a key is outside the range of every shard",
                ));
            };
            let length = rows_of_group.bytes();
            rows_of_group.push(key, &row);
            waiting_bytes += rows_of_group.bytes() - length;
            bytes += 4 * (row.values.len() + row.notes.len()) as u64;
            if rows_of_group.bytes() >= PUSH_BODY_BYTES_MAX {
                waiting_bytes -= rows_of_group.bytes();
                sent.push(send(group.group, rows_of_group.take(new, shape)));
            }
        }
        if waiting_bytes > WAITING_BYTES_MAX
            && let Some((at, fullest)) = waiting.iter_mut().enumerate().max_by_key(|(_, rows)| rows.bytes())
        {
            waiting_bytes -= fullest.bytes();
            sent.push(send(groups[at].group, fullest.take(new, shape)));
        }
        while sent.len() > IN_FLIGHT {
            sent.next().await.transpose()?;
        }
        tell(moved.rows - before, bytes);
        // Reading and laying out is work, and others want to work, too.
        tokio::task::yield_now().await;
    }
    if let Some(shape) = rows.shape() {
        let shape = LoadShape { dim: shape.dim, state: shape.state, notes: shape.notes };
        for (group, mut rest) in groups.iter().zip(waiting).filter(|(_, rest)| !rest.heads.is_empty()) {
            sent.push(send(group.group, rest.take(new, shape)));
            while sent.len() > IN_FLIGHT {
                sent.next().await.transpose()?;
            }
        }
    }
    while let Some(answer) = sent.next().await {
        answer?;
    }
    Ok(moved)
}

#[cfg(test)]
mod tests {
    use evershard_checkpoint::run::RowHead;

    use super::*;

    #[test]
    fn rows_of_an_entry_ascend_and_keep_their_floats() {
        let mut waiting = Waiting::default();
        for (key, value) in [(9, 1.0), (3, 2.0), (u64::MAX, 3.0), (4, 4.0)] {
            let head = RowHead { version: 77, steps: key as u32, flags: 0 };
            let row = BatchRow { key: 0, head, values: &[value, -value], notes: &[], weights: 2 };
            waiting.push(key, &row);
        }
        let body = waiting.take(5, LoadShape { dim: 2, state: 0, notes: 0 });
        let rows: Vec<(u64, Vec<f32>)> = body.rows().map(|row| (row.key, row.floats().collect())).collect();
        let expected = [(3, 2.0), (4, 4.0), (9, 1.0), (u64::MAX, 3.0)];
        assert_eq!(rows, expected.map(|(key, value)| (key, vec![value, -value])));
        assert_eq!((body.table, waiting.bytes()), (5, 0));
    }
}
