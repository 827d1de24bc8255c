//! What differs between two versions of a model: the rows of its tables, matched by id, and its dense [`layers`].
//!
//! Ids are hashed with their table's number, which a rewind, a fork or a wider table changes. The first version is then sorted
//! into the order of the second (`reorder`). Both streams are merged (`rows`), and each pair of rows is measured (`measure`).
//!
//! Invariants:
//! - memory does not grow with a table: beyond a fixed size, rows wait in temporary files;
//! - rows are the same if everything in a digest is: weights, optimizer state, steps and notes. Any NaN equals every NaN.
//!   Versions do not count, because they differ between groups that hold the same rows;
//! - norms and distances leave out values that are not finite, which are counted instead.
//!
//! Not here: what fields of definitions mean, and what is unusual (`evershardctl checkpoint diff`).

mod histogram;
pub mod layers;
mod measure;
mod reorder;
mod rows;
mod scratch;
#[cfg(test)]
mod tests;
mod top;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use crate::manifest::{Content, FileEntry, ShardEntry, TableEntry};
use crate::reader::{Selection, TableRows};
use crate::target::{Target, TargetError};
pub use histogram::Histogram;
pub use measure::{Farthest, Moved, RowsDiff, Summary};
use reorder::{Limits, Reordered};
use rows::Source;
pub use top::Top;

/// Why two versions could not be compared.
#[derive(Debug, thiserror::Error)]
pub enum DiffError {
    /// A file is missing, corrupt, or contradicts its manifest; or a store fails.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// Rows could not be set aside.
    #[error(
        "cannot use a temporary file in {}: {source}. Set TMPDIR to a directory with space for the largest table",
        directory.display()
    )]
    Scratch {
        /// Where the file is.
        directory: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

/// A checkpoint that is compared.
#[derive(Debug, Clone, Copy)]
pub struct Side<'a> {
    /// Where it lies.
    pub target: &'a Target,
    /// Its manifest's content.
    pub content: &'a Content,
}

/// A table of one checkpoint or both.
#[derive(Debug, Clone)]
pub struct TableDiff {
    /// As the first checkpoint has it.
    pub a: Option<TableEntry>,
    /// As the second checkpoint has it.
    pub b: Option<TableEntry>,
    /// What was read.
    pub compared: Compared,
    /// Its rows.
    pub rows: RowsDiff,
}

/// How rows were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compared {
    /// One of the checkpoints does not have the table: all rows of the other were added or removed.
    OneSide,
    /// Both have the same files of it, which were read once.
    SameFiles,
    /// Row by row.
    Rows,
}

impl<'a> Side<'a> {
    /// The table of this name.
    #[must_use]
    pub fn table(self, name: &str) -> Option<&'a TableEntry> {
        self.content.tables.iter().find(|table| table.name == name)
    }

    /// The size of a table's files.
    #[must_use]
    pub fn bytes_of(self, table: &TableEntry) -> u64 {
        let links = self.content.shards.iter().flat_map(|shard| &shard.links);
        let runs = links.flat_map(|link| &link.runs).filter(|run| run.table == table.number);
        runs.map(|run| run.bytes).sum()
    }

    /// A table's rows and counting records, with f32 weights.
    #[must_use]
    pub fn rows(self, table: &TableEntry) -> TableRows {
        TableRows::new(self.target, self.content, table.number, Selection::all()).widened(self.content)
    }

    fn source(self, table: Option<&TableEntry>) -> Source {
        table.map_or(Source::Nothing, |table| Source::stored(self.rows(table)))
    }
}

/// Bytes of files that comparing a table reads. It has the first name in `a`, and the second in `b`.
#[must_use]
pub fn bytes_to_read(a: Side<'_>, b: Side<'_>, names: [&str; 2]) -> u64 {
    let first = a.table(names[0]).map_or(0, |table| a.bytes_of(table));
    let second = b.table(names[1]).map_or(0, |table| b.bytes_of(table));
    if compared(a, b, names) == Compared::SameFiles { first } else { first + second }
}

/// Compares a table that has the first name in `a`, and the second in `b`. Each list of ids in the result has at most `top`
/// entries. It calls `progress` after each batch of rows.
///
/// # Errors
/// See [`DiffError`].
pub async fn diff_table(
    a: Side<'_>,
    b: Side<'_>,
    names: [&str; 2],
    top: usize,
    progress: &mut dyn FnMut(),
) -> Result<TableDiff, DiffError> {
    diff_within(Limits::DEFAULT, [a, b], names, top, progress).await
}

async fn diff_within(
    limits: Limits,
    [a, b]: [Side<'_>; 2],
    names: [&str; 2],
    top: usize,
    progress: &mut dyn FnMut(),
) -> Result<TableDiff, DiffError> {
    let first = a.table(names[0]);
    let second = b.table(names[1]);
    let compared = compared(a, b, names);
    // The keys of both streams are those of this table.
    let number = second.or(first).map_or(0, |table| table.number);
    let mut found = RowsDiff::new(top);
    let ones = match first {
        Some(table) if table.number != number => {
            let numbers = [table.number, number];
            Source::Reordered(
                Reordered::read(a.rows(table), numbers, a.bytes_of(table), limits, progress).await?,
            )
        }
        table => a.source(table),
    };
    if compared == Compared::SameFiles {
        rows::measure_once(ones, number, &mut found, progress).await?;
    } else {
        rows::merge(ones, b.source(second), number, &mut found, progress).await?;
    }
    Ok(TableDiff { a: first.cloned(), b: second.cloned(), compared, rows: found })
}

fn compared(a: Side<'_>, b: Side<'_>, names: [&str; 2]) -> Compared {
    let Some((one, other)) = a.table(names[0]).zip(b.table(names[1])) else { return Compared::OneSide };
    let is_same = one.number == other.number
        && a.content.forgotten.hidden_in(one.number) == b.content.forgotten.hidden_in(one.number)
        && one.digest == other.digest
        && a.content.half_of(one.number) == b.content.half_of(one.number)
        && files_of(a.content, one.number) == files_of(b.content, one.number);
    if is_same { Compared::SameFiles } else { Compared::Rows }
}

/// What a table has of one link of a shard: its files, and the floor that it was cleared at.
type LinkFiles = (Vec<FileEntry>, Option<u64>);

/// By shard, which files a table has: links that say nothing of it left out.
fn files_of(content: &Content, table: u32) -> Vec<(u64, Vec<LinkFiles>)> {
    let shard = |shard: &ShardEntry| {
        let links = shard.links.iter().map(|link| {
            let runs = link.runs.iter().filter(|run| run.table == table);
            let runs: BTreeMap<_, _> = runs.map(|run| (run.hash, run.file())).collect();
            (runs.into_values().collect::<Vec<_>>(), link.floors.get(&table).copied())
        });
        (shard.first_key, links.filter(|(runs, floor)| !runs.is_empty() || floor.is_some()).collect())
    };
    content.shards.iter().map(shard).collect()
}
