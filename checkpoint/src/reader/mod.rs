//! The rows of a table of a checkpoint: one stream, in ascending order of keys, merged over the runs of all links of each part.
//!
//! Of a key that comes more than once the last link counts; within a link equal keys have equal rows. A tombstone is no row, nor is a
//! version below a floor that this link or a later one sets for the table. A key that `crate::forget` has hidden reads as a tombstone.
//!
//! Invariants:
//! - memory is bounded by a block a run, of those runs that overlap where the merge is; a run is opened when the merge gets to its first key,
//!   and closed behind its last row;
//! - what a run's head says is what its manifest says, and the versions of its rows are of its link;
//! - a run that is read to its end had its hash: [`TableRows::next_batch`] has said `false` only if all were right.
//!
//! Not here: runs (`crate::run`), bytes (`crate::target`), the order of blocks in memory of who takes the rows.

mod batch;
#[cfg(test)]
mod boundary_tests;
mod cursor;
pub(crate) mod description;
mod part;
mod position;
pub(crate) mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use evershard_proto::precision::Precision;

use crate::manifest::{Content, Link, ShardEntry};
use crate::run::RunShape;
use crate::target::{Target, TargetError};
pub use batch::{Batch, BatchRow};
pub use description::Description;
use part::PartRows;
pub(crate) use part::floors_of;
pub use position::Position;

/// Which rows of a table.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    /// Of these keys. A run of which a part was read is checked block by block, and not as a whole.
    pub keys: RangeInclusive<u64>,
    /// Counting records too, which are no rows yet.
    pub counting: bool,
}

impl Selection {
    /// All live rows, and counting records.
    #[must_use]
    pub fn all() -> Self {
        Selection { keys: 0..=u64::MAX, counting: true }
    }

    /// All live rows.
    #[must_use]
    pub fn live() -> Self {
        Selection { keys: 0..=u64::MAX, counting: false }
    }
}

/// The rows of a table on their way in.
#[derive(Debug)]
pub struct TableRows {
    target: Target,
    table: u32,
    selection: Selection,
    tombstones: bool,
    hidden: Arc<[u64]>,
    /// Those not begun yet, the next one last, each with the group and cut since which it is read.
    shards: Vec<(ShardEntry, Option<(u64, u64)>)>,
    part: Option<PartRows>,
    shape: Option<RunShape>,
    /// The precision and the dim of a table whose weights are widened.
    half: Option<(Precision, u32)>,
}

impl TableRows {
    /// Begins to read the table of this number: all its parts that have keys in the range.
    #[must_use]
    pub fn new(target: &Target, content: &Content, table: u32, selection: Selection) -> Self {
        let overlaps = |shard: &&ShardEntry| {
            shard.first_key <= *selection.keys.end() && shard.last_key >= *selection.keys.start()
        };
        let shards =
            content.shards.iter().rev().filter(overlaps).map(|shard| (shard.clone(), None)).collect();
        TableRows {
            target: target.clone(),
            table,
            selection,
            tombstones: false,
            hidden: content.forgotten.hidden_in(table),
            shards,
            part: None,
            shape: None,
            half: None,
        }
    }

    /// The newest record of each key in some links of one shard, tombstones included.
    #[must_use]
    pub fn records(target: &Target, shard: ShardEntry, table: u32) -> Self {
        TableRows {
            target: target.clone(),
            table,
            selection: Selection::all(),
            tombstones: true,
            hidden: Arc::default(),
            shards: vec![(shard, None)],
            part: None,
            shape: None,
            half: None,
        }
    }

    /// The newest record of each of `keys` that changed after `since`, tombstones included. It reads only the links that are
    /// newer. `None` if they do not tell every change.
    #[must_use]
    pub fn changes(
        target: &Target,
        content: &Content,
        table: u32,
        since: &Position,
        keys: RangeInclusive<u64>,
    ) -> Option<Self> {
        let overlaps =
            |shard: &&ShardEntry| shard.first_key <= *keys.end() && shard.last_key >= *keys.start();
        let newer = |shard: &ShardEntry| {
            let since = since.within(content, shard)?;
            let links = shard.links.iter().filter(|link| shard.place_of(link) > since);
            // A clear leaves no tombstones.
            let clears =
                |link: &Link| link.floors.get(&table).is_some_and(|at| (shard.place_of(link).0, *at) > since);
            let of_table = |link: &Link| Link {
                runs: link.runs.iter().filter(|run| run.table == table).copied().collect(),
                floors: BTreeMap::new(),
                ..*link
            };
            let part =
                ShardEntry { links: links.clone().map(of_table).collect(), ancestry: Vec::new(), ..*shard };
            (!links.into_iter().any(clears)).then_some((part, Some(since)))
        };
        Some(TableRows {
            shards: content.shards.iter().rev().filter(overlaps).map(newer).collect::<Option<_>>()?,
            target: target.clone(),
            table,
            selection: Selection { keys, counting: true },
            tombstones: true,
            hidden: content.forgotten.hidden_in(table),
            part: None,
            shape: None,
            half: None,
        })
    }

    /// Returns 16-bit weights as f32, and not as they are stored. `content` defines the table.
    #[must_use]
    pub fn widened(self, content: &Content) -> Self {
        TableRows { half: content.half_of(self.table), ..self }
    }

    /// The floats of its rows, once the first run was opened.
    #[must_use]
    pub fn shape(&self) -> Option<RunShape> {
        self.shape
    }

    /// Writes the next rows over those in `batch`. `false`: there are no more, and none were written.
    ///
    /// # Errors
    /// A file is missing, damaged, or contradicts its manifest or another file; or the store fails.
    pub async fn next_batch(&mut self, batch: &mut Batch) -> Result<bool, TargetError> {
        batch.clear();
        loop {
            if self.part.is_none() {
                let Some((shard, since)) = self.shards.pop() else { return Ok(false) };
                let part = PartRows::new(&self.target, (&shard, since), self.table, &self.selection);
                let part = self.part.insert(part);
                part.tombstones = self.tombstones;
                part.hidden = Arc::clone(&self.hidden);
            }
            if let Some(part) = &mut self.part {
                part.next_rows(batch, &mut self.shape).await?;
            }
            if !batch.is_empty() {
                if let Some((precision, dim)) = self.half {
                    batch.widen(precision, dim);
                }
                return Ok(true);
            }
            self.part = None;
        }
    }
}
