//! A running total of the memory that a replica's tables take, so that a change to one table need not visit the others.

use std::collections::BTreeMap;

use evershard_storage::table::Table;

use crate::memory::TABLE_BYTES;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Total {
    pub(super) bytes: u64,
    /// The number of tables that are not all in memory.
    pub(super) partial: usize,
}

impl Total {
    fn add(&mut self, table: &Table) {
        self.bytes += table.memory_bytes() as u64 + TABLE_BYTES;
        self.partial += usize::from(!table.is_whole());
    }

    fn subtract(&mut self, table: &Table) {
        self.bytes -= table.memory_bytes() as u64 + TABLE_BYTES;
        self.partial -= usize::from(!table.is_whole());
    }
}

/// Tables change only through [`Footprint::lend`]. After one is added, removed or replaced, make a new footprint.
#[derive(Debug)]
pub(super) struct Footprint {
    /// Without the lent table.
    total: Total,
    lent: Option<u32>,
}

impl Footprint {
    pub(super) fn of(tables: &BTreeMap<u32, Table>) -> Self {
        let mut total = Total::default();
        tables.values().for_each(|table| total.add(table));
        Footprint { total, lent: None }
    }

    /// A table to change. The next call counts it again.
    pub(super) fn lend<'a>(
        &mut self,
        tables: &'a mut BTreeMap<u32, Table>,
        number: u32,
    ) -> Option<&'a mut Table> {
        self.take_back(tables);
        let table = tables.get_mut(&number)?;
        self.total.subtract(table);
        self.lent = Some(number);
        Some(table)
    }

    pub(super) fn total(&mut self, tables: &BTreeMap<u32, Table>) -> Total {
        self.take_back(tables);
        // With many tables, the check would dominate a step of a debug build.
        debug_assert!(
            tables.len() > 64 || self.total == Footprint::of(tables).total,
            "a table changed without being counted"
        );
        self.total
    }

    fn take_back(&mut self, tables: &BTreeMap<u32, Table>) {
        if let Some(table) = self.lent.take().and_then(|number| tables.get(&number)) {
            self.total.add(table);
        }
    }
}
