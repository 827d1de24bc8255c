//! Cuts a pull into pieces, and checks the answer to one. A piece is what one shard is asked for at once, with a section for
//! each table.

use bytes::{BufMut, Bytes, BytesMut};
use evershard_proto::limits::{PULL_PART_BYTES, PULL_SECTIONS_MAX};
use evershard_proto::precision::Precision;
use evershard_proto::v1::{ShardPull, ShardRows, StepIdentity};

use crate::batch::Batch;
use crate::routing_cache::RoutingTable;

/// Some rows of one table.
#[derive(Debug, Clone, Copy)]
pub(super) struct Section {
    /// The table's position in the pull.
    pub(super) position: usize,
    pub(super) table: u32,
    pub(super) dim: usize,
    pub(super) count: usize,
    /// Only rows that changed after this log index are wanted. 0 asks for all.
    pub(super) newer_than: u64,
}

#[derive(Debug, Default)]
pub(super) struct Piece {
    pub(super) group: u64,
    pub(super) sections: Vec<Section>,
    /// For each key, its distinct id in the table's batch.
    pub(super) distinct: Vec<u32>,
    keys: Bytes,
    /// Of its rows as f32.
    pub(super) bytes: usize,
}

/// What a pull asks for beside the rows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marking {
    pub(super) want_exists: bool,
    pub(super) absent_is_newer: bool,
    pub(super) counted_step: Option<StepIdentity>,
    pub(super) wants_records: bool,
}

/// Collects the keys of one table after another into pieces.
pub(super) struct Cutter<'a> {
    routing: &'a RoutingTable,
    /// Whether a piece may have several sections.
    joins_tables: bool,
    /// By shard.
    open: Vec<(Piece, BytesMut)>,
    by_shard: Vec<Vec<u32>>,
    pieces: Vec<Piece>,
}

impl<'a> Cutter<'a> {
    pub(super) fn new(routing: &'a RoutingTable, joins_tables: bool) -> Self {
        let open = routing.shards.iter().map(|_| Default::default()).collect();
        Cutter {
            routing,
            joins_tables,
            open,
            by_shard: vec![Vec::new(); routing.shards.len()],
            pieces: Vec::new(),
        }
    }

    /// Adds a table's keys. `section` describes it for a group.
    pub(super) fn add(&mut self, batch: &Batch, section: impl Fn(u64) -> Section) {
        for distinct in 0..batch.len() as u32 {
            self.by_shard[self.routing.shard_of(batch.key(distinct))].push(distinct);
        }
        for shard in 0..self.by_shard.len() {
            if self.by_shard[shard].is_empty() {
                continue;
            }
            let (section, mut done) = (section(self.routing.shards[shard].group), 0);
            let row_bytes = (section.dim * 4).max(1);
            loop {
                let ((piece, keys), left) = (&mut self.open[shard], &self.by_shard[shard][done..]);
                let count = ((PULL_PART_BYTES - piece.bytes) / row_bytes).min(left.len());
                if count > 0 {
                    piece.sections.push(Section { count, ..section });
                    piece.distinct.extend_from_slice(&left[..count]);
                    keys.reserve(count * 8);
                    left[..count].iter().for_each(|distinct| keys.put_u64_le(batch.key(*distinct)));
                    piece.bytes += count * row_bytes;
                }
                let is_done = count == left.len();
                if !is_done || !self.joins_tables || piece.sections.len() == PULL_SECTIONS_MAX {
                    self.close(shard);
                }
                if is_done {
                    break;
                }
                done += count;
            }
            self.by_shard[shard].clear();
        }
    }

    fn close(&mut self, shard: usize) {
        let (piece, keys) = std::mem::take(&mut self.open[shard]);
        if !piece.sections.is_empty() {
            self.pieces.push(Piece { group: self.routing.shards[shard].group, keys: keys.freeze(), ..piece });
        }
    }

    pub(super) fn finish(mut self) -> Vec<Piece> {
        (0..self.open.len()).for_each(|shard| self.close(shard));
        self.pieces
    }
}

const _: () = assert!(evershard_proto::limits::DIM_MAX as usize * 4 <= PULL_PART_BYTES, "a row fits a piece");

impl Piece {
    fn may_be_partial(&self) -> bool {
        self.sections.iter().any(|section| section.newer_than > 0)
    }

    /// For the leader. The caller sets any other consistency.
    pub(super) fn request(&self, marking: Marking) -> ShardPull {
        let indexes = self.sections.iter().map(|section| section.newer_than);
        ShardPull {
            group: self.group,
            want_exists: marking.want_exists,
            tables: self.sections.iter().map(|section| section.table).collect(),
            counts: self.sections.iter().map(|section| section.count as u32).collect(),
            keys: self.keys.clone(),
            newer_than: if self.may_be_partial() { indexes.collect() } else { Vec::new() },
            absent_is_newer: marking.absent_is_newer,
            counted_step: marking.counted_step,
            wants_records: marking.wants_records,
            ..ShardPull::default()
        }
    }

    /// Checks that an answer has the rows and marks that were asked for, and arrived intact.
    pub(super) fn check(&self, answer: ShardRows, marking: Marking) -> Result<Answer, String> {
        let (keys, marks) = (self.distinct.len(), answer.marks.len());
        // A node that knows of no partial replies sends every row.
        let is_partial =
            marking.wants_records || (!marking.want_exists && marks > 0 && self.may_be_partial());
        if marks != if marking.want_exists || is_partial { keys } else { 0 } {
            return Err(format!("{marks} flags for {keys} keys"));
        }
        if answer.encodings.len() != self.sections.len() {
            return Err(format!("{} encodings for {} tables", answer.encodings.len(), self.sections.len()));
        }
        let (mut sections, mut first) = (Vec::with_capacity(self.sections.len()), 0);
        for (section, encoding) in self.sections.iter().zip(&answer.encodings) {
            let precision = Precision::from_dtype(*encoding).ok_or("rows in an unknown encoding")?;
            let marked = || answer.marks[first..][..section.count].iter().filter(|mark| **mark != 0).count();
            let rows = if is_partial { marked() } else { section.count };
            sections.push((precision, rows * precision.words(section.dim) * 4));
            first += section.count;
        }
        if answer.rows.len() != sections.iter().map(|(_, bytes)| bytes).sum::<usize>() {
            return Err(format!("{} bytes of rows for {keys} keys", answer.rows.len()));
        }
        if answer.rows_crc32 != crc32fast::hash(&answer.rows) {
            return Err("rows were corrupted in transit".into());
        }
        let ShardRows { index, rows, marks, waited, step_entries, .. } = answer;
        Ok(Answer { index, rows, marks, is_partial, sections, waited, step_entries })
    }

    /// Divides its checked answer by section.
    pub(super) fn runs<'a>(&'a self, answer: &'a Answer) -> impl Iterator<Item = Run<'a>> {
        let (mut first, mut start) = (0, 0);
        self.sections.iter().zip(&answer.sections).map(move |(section, &(precision, bytes))| {
            let (keys, rows) = (first..first + section.count, &answer.rows[start..start + bytes]);
            (first, start) = (keys.end, start + bytes);
            let (distinct, marks) =
                (&self.distinct[keys.clone()], answer.marks.get(keys).unwrap_or_default());
            Run { section, distinct, marks, is_partial: answer.is_partial, precision, rows }
        })
    }
}

/// The checked rows of a piece.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) index: u64,
    pub(super) rows: Bytes,
    /// Empty, or one per key.
    pub(super) marks: Bytes,
    /// Only the marked rows are there. Otherwise the marks say which rows exist.
    pub(super) is_partial: bool,
    /// How each section's rows are encoded, and their bytes.
    pub(super) sections: Vec<(Precision, usize)>,
    pub(super) waited: bool,
    pub(super) step_entries: u64,
}

/// The part of a [`Piece`] and of its [`Answer`] that belongs to one section.
pub(super) struct Run<'a> {
    pub(super) section: &'a Section,
    pub(super) distinct: &'a [u32],
    pub(super) marks: &'a [u8],
    pub(super) is_partial: bool,
    pub(super) precision: Precision,
    pub(super) rows: &'a [u8],
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use evershard_proto::key::key_of;
    use proptest::prelude::*;

    use super::*;
    use crate::routing_cache::table_for_tests;

    const PLAIN: Marking =
        Marking { want_exists: false, absent_is_newer: false, counted_step: None, wants_records: false };

    fn cut(tables: &[(usize, Vec<u64>)], routing: &RoutingTable, joins_tables: bool) -> Vec<Piece> {
        let mut cutter = Cutter::new(routing, joins_tables);
        for (position, (dim, ids)) in tables.iter().enumerate() {
            let section = Section {
                position,
                table: position as u32,
                dim: *dim,
                count: 0,
                newer_than: position as u64,
            };
            cutter.add(&Batch::new(section.table, ids), |_| section);
        }
        cutter.finish()
    }

    proptest! {
        #[test]
        fn every_distinct_id_is_in_one_piece_of_its_shard(
            tables in prop::collection::vec((prop::sample::select(vec![1usize, 5000, 65_536]), prop::collection::vec(0..60u64, 0..90)), 0..5),
            joins_tables: bool,
        ) {
            let (routing, mut seen) = (table_for_tests(3), BTreeSet::new());
            for piece in cut(&tables, &routing, joins_tables) {
                prop_assert!(piece.bytes <= PULL_PART_BYTES && (joins_tables || piece.sections.len() == 1));
                let mut keys = piece.keys.as_chunks().0.iter().map(|raw| u64::from_le_bytes(*raw));
                for section in &piece.sections {
                    for key in keys.by_ref().take(section.count) {
                        prop_assert_eq!(routing.shards[routing.shard_of(key)].group, piece.group);
                        prop_assert!(seen.insert((section.table, key)));
                    }
                }
            }
            let wanted = (0..).zip(&tables).flat_map(|(table, (_, ids))| ids.iter().map(move |id| (table, key_of(table, *id))));
            prop_assert_eq!(seen, wanted.collect::<BTreeSet<_>>());
        }
    }

    #[test]
    fn an_answer_that_does_not_fit_its_piece_is_refused() {
        let pieces = cut(&[(1, vec![1, 2]), (3, vec![1])], &table_for_tests(1), true);
        let rows = Bytes::from(vec![0; 16]);
        let (rows_crc32, marks) = (crc32fast::hash(&rows), Bytes::from_static(&[0, 1, 1]));
        let good =
            ShardRows { index: 9, rows, rows_crc32, marks, encodings: vec![0, 0], ..ShardRows::default() };
        assert!(pieces[0].check(good.clone(), PLAIN).unwrap().is_partial);
        for bad in [
            ShardRows { rows_crc32: 0, ..good.clone() },
            ShardRows { marks: Bytes::new(), ..good.clone() },
            ShardRows { marks: Bytes::from_static(&[0, 1]), ..good.clone() },
            ShardRows { marks: Bytes::from_static(&[1, 1, 0]), ..good.clone() },
            ShardRows { encodings: vec![0], ..good.clone() },
            ShardRows { encodings: vec![0, 99], ..good },
        ] {
            assert!(pieces[0].check(bad.clone(), PLAIN).is_err(), "{bad:?}");
        }
    }
}
