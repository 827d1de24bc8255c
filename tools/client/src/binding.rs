//! Which table a handle means, across restores.
//!
//! A restore gives a name to a table with another number. Every handle follows a restore of its whole namespace, which also fences
//! the workers. After a restore of single tables, a handle that has written stays with its table, so that its owner gets an error
//! instead of continuing without those writes. A handle that has only read follows the name.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use evershard_proto::v1::{TableDefinition, TableDescription};

use crate::routing_cache::RoutingTable;

/// Shared by the clones of a handle. It has no lock, so that the Python package can read it in a forked child.
#[derive(Debug)]
pub struct Binding {
    /// The table's number in the upper half and its origin in the lower, when the handle was made or last followed the name.
    table: AtomicU64,
    has_written: AtomicBool,
}

fn numbers(table: &TableDescription) -> u64 {
    let origin = if table.origin == 0 { table.number } else { table.origin };
    (u64::from(table.number) << 32) | u64::from(origin)
}

/// Whether rows of the one can be read as rows of the other.
fn fits(table: &TableDescription, own: &TableDefinition) -> bool {
    table
        .definition
        .as_ref()
        .is_some_and(|it| (&it.name, it.dim, &it.tensor) == (&own.name, own.dim, &own.tensor))
}

impl Binding {
    pub(crate) fn new(table: &TableDescription) -> Self {
        Binding { table: AtomicU64::new(numbers(table)), has_written: AtomicBool::new(false) }
    }

    fn table(&self) -> (u32, u32) {
        let both = self.table.load(Ordering::Relaxed);
        ((both >> 32) as u32, both as u32)
    }

    /// See [`crate::Table::origin`].
    pub fn origin(&self) -> u32 {
        self.table().1
    }

    /// Whether the handle or one of its clones has written.
    pub fn has_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
    }

    pub(crate) fn number(&self, routing: Option<&RoutingTable>, own: &TableDefinition) -> u32 {
        let (number, origin) = self.table();
        let successor = routing.and_then(|routing| routing.successor(origin)).filter(|it| fits(it, own));
        successor.map_or(number, |table| table.number.max(number))
    }

    pub(crate) fn note_write(&self) {
        self.has_written.store(true, Ordering::Relaxed);
    }

    /// Called with confirmed routing after the servers have reported the table as unknown.
    pub(crate) fn follow_name(&self, routing: &RoutingTable, own: &TableDefinition) {
        let is_restored = |table: &&TableDescription| routing.routing.restored_tables.contains(&table.number);
        let named = routing.routing.tables.iter().find(|table| fits(table, own)).filter(is_restored);
        if let Some(table) = named.filter(|_| !self.has_written()) {
            self.table.store(numbers(table), Ordering::Relaxed);
        }
    }
}
