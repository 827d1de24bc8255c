//! A replica's journals: one for all tables, and one for each set of tables that is saved alone, such as a run's.
//!
//! So frequent recovery points of one run do not use up the journal that the next checkpoint of everything needs. The sets do
//! not overlap, and a row is therefore in at most two journals.

use std::collections::BTreeSet;

use super::journal::Journal;
use super::scan_outcome::ScanId;

/// Beyond this many sets, the one that was saved longest ago loses its journal.
const SETS_MAX: usize = 64;

#[derive(Debug)]
struct Kept {
    /// `None` for all tables, also those that come later.
    tables: Option<BTreeSet<u32>>,
    journal: Journal,
    /// The scan that has yet to count its rows.
    counting: Option<ScanId>,
}

#[derive(Debug, Default)]
pub(super) struct Journals {
    /// The oldest first.
    all: Vec<Kept>,
    /// The table that has changed last, and the positions of its journals. Rows change in long runs of one table.
    recent: Option<(u32, [Option<usize>; 2])>,
}

impl Journals {
    /// Adds the journal that `scan` will complete. Returns the previous one of these tables, if it has missed nothing.
    pub(super) fn begin(
        &mut self,
        tables: Option<BTreeSet<u32>>,
        journal: Journal,
        scan: ScanId,
    ) -> Option<Journal> {
        self.recent = None;
        let is_replaced = |old: &mut Kept| match (&old.tables, &tables) {
            (Some(old), Some(new)) => !old.is_disjoint(new) || old.is_empty(),
            (old, new) => old == new,
        };
        let has_all = |old: &Kept| {
            old.tables.as_ref().zip(tables.as_ref()).is_none_or(|(old, new)| old.is_superset(new))
        };
        let replaced = Vec::from_iter(self.all.extract_if(.., is_replaced));
        let previous =
            replaced.into_iter().find(|old| has_all(old) && old.counting.is_none() && !old.journal.is_full());
        let mut sets = (0..self.all.len()).filter(|at| self.all[*at].tables.is_some());
        if let Some(oldest) = sets.next().filter(|_| sets.count() + 1 >= SETS_MAX && tables.is_some()) {
            self.all.remove(oldest);
        }
        self.all.push(Kept { tables, journal, counting: Some(scan) });
        previous.map(|old| old.journal)
    }

    /// The journal that a scan has begun, unless another has replaced it. The caller must complete it.
    pub(super) fn counted(&mut self, scan: ScanId) -> Option<&mut Journal> {
        let kept = self.all.iter_mut().find(|kept| kept.counting == Some(scan))?;
        kept.counting = None;
        Some(&mut kept.journal)
    }

    /// Drops the journal of a scan that has not completed it.
    pub(super) fn abandon(&mut self, scan: ScanId) {
        self.retain(|kept| kept.counting != Some(scan));
    }

    pub(super) fn has_whole(&self) -> bool {
        self.all.iter().any(|kept| kept.tables.is_none())
    }

    /// Their memory. Full ones are dropped first.
    pub(super) fn bytes(&mut self) -> u64 {
        self.retain(|kept| !kept.journal.is_full());
        self.all.iter().map(|kept| kept.journal.bytes()).sum()
    }

    /// Calls `change` for each journal that has this table.
    #[inline]
    pub(super) fn of_table(&mut self, table: u32, mut change: impl FnMut(&mut Journal)) {
        if self.all.is_empty() {
            return;
        }
        let positions = match self.recent {
            Some((recent, positions)) if recent == table => positions,
            _ => self.find(table),
        };
        positions.into_iter().flatten().for_each(|at| change(&mut self.all[at].journal));
    }

    fn find(&mut self, table: u32) -> [Option<usize>; 2] {
        let has_table =
            |at: &usize| self.all[*at].tables.as_ref().is_none_or(|tables| tables.contains(&table));
        let mut found = (0..self.all.len()).filter(has_table);
        let positions = [found.next(), found.next()];
        self.recent = Some((table, positions));
        positions
    }

    fn retain(&mut self, stays: impl Fn(&Kept) -> bool) {
        let before = self.all.len();
        self.all.retain(stays);
        self.recent.take_if(|_| self.all.len() < before);
    }
}
