//! What the sweeper (`crate::memory`) does to a replica near the budget: rows that nobody uses go before others need their place, and
//! memory goes from tables that do without it to those that lack it.
//!
//! A table that lacks room makes it among its own rows, because slots of one table are of no use to another. By that alone who came
//! first would keep what there is, used or not. So a table to which hardly a row comes, while many come to the others of the node, lets
//! go of its unused rows, and gives back the memory that they leave empty, for as long as the node is near its budget.
//!
//! That takes half a minute, which is too slow for a restore: its new shards would flush again and again for lack of memory. So
//! while apply waits, each such table gives back a piece of memory in every turn, if its unused rows fill one.
//!
//! Not here: which rows are unused (`evershard_storage::table`, `residency`), making room for rows at hand (`rows`).

use evershard_storage::table::{RowRef, Table};

use super::rows::Rows;
use super::table_entry::TableEntry;

/// Slots of each table that one turn looks at, and rows that go in it: pulls and pushes wait as long.
const SWEPT_AT_ONCE: u32 = 1 << 16;
const EVICTED_AT_ONCE: u32 = 1 << 13;
/// Slots that giving memory back looks at under one taking of the lock.
const GIVEN_BACK_AT_ONCE: u32 = 1 << 12;
/// The hand of a table with memory to spare takes so many turns around it: rows that are used every half minute stay.
const SPARE_TURNS: u32 = 256;
/// How often one turn takes the lock for a table that is to yield memory at once.
const YIELD_LOCKS_MAX: u32 = 32;

/// Bytes of rows that came to memory lately, and of the memory that they came to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    came: u64,
    held: u64,
}

impl Demand {
    fn of(table: &Table) -> Self {
        Demand { came: table.arrivals() * table.row_bytes() as u64, held: table.memory_bytes() as u64 }
    }

    /// Both together.
    pub(crate) fn plus(self, other: Self) -> Self {
        Demand { came: self.came + other.came, held: self.held + other.held }
    }

    /// Whether a table with rows of so many bytes can spare memory for the others of `node`: for the memory that they have, four times as
    /// much comes to them, and that is no chance, nor next to nothing beside what it holds.
    fn is_spare_in(self, node: Self, row_bytes: usize) -> bool {
        const NO_CHANCE: f64 = 32.0;
        // The node was looked at before.
        let (came, held) = (node.came.saturating_sub(self.came), node.held.saturating_sub(self.held));
        let at_their_rate = came as f64 * self.held as f64 / held.max(1) as f64;
        came >= self.held / 1024
            && at_their_rate >= NO_CHANCE * row_bytes as f64
            && at_their_rate > 4.0 * self.came as f64
    }
}

/// Of all tables together.
pub(crate) fn demand(rows: &Rows) -> Demand {
    rows.read().tables().values().map(Demand::of).fold(Demand::default(), Demand::plus)
}

/// One turn of the sweeper; `node` is the demand of all its replicas.
pub(crate) fn sweep(rows: &Rows, node: Demand) {
    let numbers: Vec<u32> = rows.read().tables().keys().copied().collect();
    for number in numbers {
        let mut set = rows.write();
        let Some(mut entry) = set.table_mut(number) else { continue };
        let is_spare = Demand::of(entry.table).is_spare_in(node, entry.table.row_bytes());
        entry.table.age_arrivals();
        let (slots, piece) = (entry.table.slots(), entry.table.slots_per_piece());
        if is_spare {
            // Until a piece can go, or all of it.
            if entry.table.free_slots() <= piece {
                let slots_max = (slots / SPARE_TURNS).min(EVICTED_AT_ONCE);
                entry.evict(slots_max, slots_max);
            }
        } else if entry.table.free_slots() <= slots / 16 {
            // What is free already is enough for what comes; a hundredth of the table goes at a time.
            entry.evict((slots / 100).clamp(1, EVICTED_AT_ONCE), SWEPT_AT_ONCE);
        }
        let enough = if is_spare { piece } else { 2 * piece };
        if entry.table.free_slots() > enough || entry.table.resident() == 0 {
            let (scans, table) = (entry.scans, entry.table);
            table.give_back(GIVEN_BACK_AT_ONCE, |slot, key, row| scans.before_leave(number, slot, key, row));
        }
        set.account();
    }
}

/// For a turn in which apply has waited for memory: the tables that can spare it drop their unused rows at once.
pub(crate) fn yield_spare_memory(rows: &Rows, node: Demand) {
    let is_spare = |table: &Table| Demand::of(table).is_spare_in(node, table.row_bytes());
    let spare = Vec::from_iter(
        rows.read().tables().iter().filter(|(_, table)| is_spare(table)).map(|(number, _)| *number),
    );
    for number in spare {
        for lock in 0..YIELD_LOCKS_MAX {
            let mut set = rows.write();
            let Some(entry) = set.table_mut(number) else { break };
            let is_done = yield_some(entry, lock * EVICTED_AT_ONCE);
            set.account();
            if is_done {
                break;
            }
        }
    }
}

/// One step of [`yield_spare_memory`], after it has looked at `seen` slots. True if no other step would help in this turn.
fn yield_some(mut entry: TableEntry<'_>, seen: u32) -> bool {
    let slots = entry.table.slots();
    let piece = entry.table.slots_per_piece();
    let number = entry.number;
    // A table's only piece goes with its last row. So a few used rows go too, as they would from a last piece.
    let is_nearly_empty = slots <= piece && entry.table.resident() <= u64::from(slots / 8);
    // Not `free_slots`, which leaves out a piece from the first step of giving it back.
    let other_slots = slots.saturating_sub(1) / piece * piece;
    let fits_other_pieces = other_slots > 0 && entry.table.resident() <= u64::from(other_slots);
    if is_nearly_empty {
        entry.evict(EVICTED_AT_ONCE, SWEPT_AT_ONCE);
    }
    let TableEntry { scans, table, .. } = entry;
    let leaving = |slot, key, row: RowRef<'_>| scans.before_leave(number, slot, key, row);
    if is_nearly_empty || fits_other_pieces {
        return slots == 0 || table.give_back(GIVEN_BACK_AT_ONCE, leaving);
    }
    table.evict_unused(EVICTED_AT_ONCE, leaving);
    seen > slots
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: usize = 100;
    const MIB: u64 = 1 << 20;

    fn is_spare(own: Demand, others: Demand) -> bool {
        own.is_spare_in(own.plus(others), ROW)
    }

    #[test]
    fn a_table_spares_memory_when_far_more_comes_to_the_others() {
        let idle = Demand { came: 0, held: 900 * MIB };
        let starved = Demand { came: 50 * MIB, held: 30 * MIB };
        assert!(is_spare(idle, starved));
        assert!(!is_spare(starved, idle));
        assert!(!is_spare(idle, Demand { came: 0, ..starved }), "nothing comes to anybody");
        assert!(!is_spare(idle, Demand { came: MIB / 2, held: MIB }), "they need next to nothing");
        assert!(!is_spare(starved, Demand::default()), "there are no others");
    }

    #[test]
    fn tables_alike_keep_what_they_have() {
        let one = Demand { came: 10 * MIB, held: 100 * MIB };
        let others = Demand { came: 70 * MIB, held: 700 * MIB };
        assert!(!is_spare(one, others));
        assert!(!is_spare(Demand { came: 4 * MIB, ..one }, others), "some are a little luckier");
        let few = Demand { came: 0, held: 20 * ROW as u64 };
        assert!(!is_spare(few, others), "two rows would have come, and did not");
    }
}
