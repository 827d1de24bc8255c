//! What differs between two checkpoints: tables, definitions, and rows, by a merge of both streams of rows.
//!
//! A table walks: its entries in both manifests -> are its files the same? then nobody reads them -> both streams of rows, in ascending
//! order of keys, side by side (`rows`).
//!
//! Invariants:
//! - memory is bounded by what two readers take: no row is kept;
//! - rows are the same when everything is that a digest takes in: weights, optimizer state, steps, notes, and any NaN is every NaN.
//!   Versions do not count: they differ between groups that hold the same rows;
//! - a checkpoint need not be of the cluster that the other is of. But a table must have the same number in both, since ids are
//!   hashed with it: otherwise the streams are in orders that have nothing to do with each other, and it says so.
//!
//! Not here: what fields of definitions mean (`evershardctl checkpoint diff`).

pub(crate) mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::{Content, FileEntry, TableEntry};
use crate::target::{Target, TargetError};
pub use rows::{Farthest, RowsDiff};

/// A checkpoint that is compared.
#[derive(Debug, Clone, Copy)]
pub struct Side<'a> {
    /// Where it lies.
    pub target: &'a Target,
    /// Its manifest's content.
    pub content: &'a Content,
}

/// A table of one checkpoint or both.
#[derive(Debug, Clone, PartialEq)]
pub struct TableDiff {
    /// Its name.
    pub name: String,
    /// As the first checkpoint has it.
    pub a: Option<TableEntry>,
    /// As the second checkpoint has it.
    pub b: Option<TableEntry>,
    /// Its rows.
    pub rows: Compared,
}

/// How rows were compared.
#[derive(Debug, Clone, PartialEq)]
pub enum Compared {
    /// One of the checkpoints does not have the table: all rows of the other were added or removed.
    OneSide,
    /// Both have the same files of it, so the same rows. Nothing was read.
    SameFiles,
    /// Row by row.
    Rows(RowsDiff),
    /// Not at all: the table has another number in each, so its ids are hashed otherwise.
    Numbers,
}

impl TableDiff {
    /// Whether rows and definitions are the same.
    #[must_use]
    pub fn is_same(&self) -> bool {
        let same_rows = match &self.rows {
            Compared::SameFiles => true,
            Compared::Rows(rows) => rows.is_same(),
            Compared::OneSide | Compared::Numbers => false,
        };
        same_rows && self.same_definition()
    }

    /// Whether both have it, with the same definition. How often that was changed does not matter.
    #[must_use]
    pub fn same_definition(&self) -> bool {
        matches!((&self.a, &self.b), (Some(a), Some(b)) if a.definition == b.definition)
    }

    /// Rows of `b` that `a` does not have; `None`: not known.
    #[must_use]
    pub fn added(&self) -> Option<u64> {
        self.count(|rows| rows.added, self.b.as_ref())
    }

    /// Rows of `a` that `b` does not have; `None`: not known.
    #[must_use]
    pub fn removed(&self) -> Option<u64> {
        self.count(|rows| rows.removed, self.a.as_ref())
    }

    /// Rows of both that are not the same; `None`: not known.
    #[must_use]
    pub fn changed(&self) -> Option<u64> {
        self.count(|rows| rows.changed, None)
    }

    fn count(&self, of: impl Fn(&RowsDiff) -> u64, alone: Option<&TableEntry>) -> Option<u64> {
        match &self.rows {
            Compared::OneSide => Some(alone.map_or(0, |entry| entry.rows)),
            Compared::SameFiles => Some(0),
            Compared::Rows(rows) => Some(of(rows)),
            Compared::Numbers => None,
        }
    }
}

fn entry<'a>(content: &'a Content, name: &str) -> Option<&'a TableEntry> {
    content.tables.iter().find(|table| table.name == name)
}

/// The names of all tables of both, in ascending order.
#[must_use]
pub fn table_names(a: &Content, b: &Content) -> Vec<String> {
    let names: BTreeSet<&String> = a.tables.iter().chain(&b.tables).map(|table| &table.name).collect();
    names.into_iter().cloned().collect()
}

/// Bytes of files that comparing these tables reads, over both checkpoints.
#[must_use]
pub fn bytes_to_read(a: Side<'_>, b: Side<'_>, names: &[String]) -> u64 {
    let of = |side: Side<'_>, name: &String| {
        let number = entry(side.content, name).map(|entry| entry.number);
        let links = side.content.shards.iter().flat_map(|shard| &shard.links);
        let runs = links.flat_map(|link| &link.runs).filter(|run| Some(run.table) == number);
        runs.map(|run| run.bytes).sum::<u64>()
    };
    let is_read = |name: &&String| {
        let (a, b) = (entry(a.content, name), entry(b.content, name));
        matches!((a, b), (Some(one), Some(other)) if one.number == other.number)
    };
    let is_read_of = |name: &&String| {
        is_read(name)
            && entry(a.content, name).is_some_and(|entry| !same_files(a.content, b.content, entry.number))
    };
    names.iter().filter(is_read_of).map(|name| of(a, name) + of(b, name)).sum()
}

/// Compares a table, and tells now and then how many rows were looked at.
///
/// # Errors
/// A file is missing, damaged, or contradicts its manifest; or a store fails.
pub async fn diff_table(
    a: Side<'_>,
    b: Side<'_>,
    name: &str,
    tell: impl FnMut(u64),
) -> Result<TableDiff, TargetError> {
    let (one, other) = (entry(a.content, name), entry(b.content, name));
    let rows = match (one, other) {
        (Some(one), Some(other)) if one.number != other.number => Compared::Numbers,
        (Some(one), Some(_)) if same_files(a.content, b.content, one.number) => Compared::SameFiles,
        (Some(one), Some(_)) => Compared::Rows(rows::diff(a, b, one.number, tell).await?),
        _ => Compared::OneSide,
    };
    Ok(TableDiff { name: name.to_owned(), a: one.cloned(), b: other.cloned(), rows })
}

/// What a table has of one link of a shard: its files, and the floor that it was cleared at.
type LinkFiles = (Vec<FileEntry>, Option<u64>);

/// By shard, which files a table has: links that say nothing of it left out.
fn files_of(content: &Content, table: u32) -> Vec<(u64, Vec<LinkFiles>)> {
    let shard = |shard: &crate::manifest::ShardEntry| {
        let links = shard.links.iter().map(|link| {
            let runs = link.runs.iter().filter(|run| run.table == table);
            let runs: BTreeMap<_, _> = runs.map(|run| (run.hash, run.file())).collect();
            (runs.into_values().collect::<Vec<_>>(), link.floors.get(&table).copied())
        });
        (shard.first_key, links.filter(|(runs, floor)| !runs.is_empty() || floor.is_some()).collect())
    };
    content.shards.iter().map(shard).collect()
}

fn same_files(a: &Content, b: &Content, table: u32) -> bool {
    files_of(a, table) == files_of(b, table)
}
