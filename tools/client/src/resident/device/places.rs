//! Which resident rows an accelerator has, and where.
//!
//! A *pool* is the accelerator's buffer for the rows of one width, and a *place* is a row of it. A row that the accelerator
//! has updated is *pinned* until a snapshot has brought it back.

use std::collections::BTreeMap;

use evershard_schema::TableSchema;

use super::background::Backlog;
use crate::resident::table_rows::TableRows;

/// This place of each pool has zeros, and belongs to no row.
pub(in crate::resident) const NOWHERE: u32 = 0;
/// The hand has then passed each place twice.
const TURNS_MAX: u32 = 3;

/// The size of a pool's rows, in floats. 16-bit weights are widened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Width {
    /// The weights.
    pub dim: usize,
    /// With the optimizer state that follows them.
    pub floats: usize,
}

impl Width {
    pub(super) fn of(schema: &TableSchema) -> Self {
        let dim = schema.dim() as usize;
        Width { dim, floats: dim + schema.shape().state as usize }
    }

    pub(super) fn bytes(self) -> usize {
        self.floats * size_of::<f32>()
    }
}

/// The row in a place.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Owner {
    pub(super) key: u64,
    /// 0 while the place is free.
    pub(super) table: u32,
    /// The row's count of updates, if it is pinned.
    pub(super) steps: u32,
    /// The number of the snapshot that has or will have its last update, or 0.
    pub(super) changed_in: u64,
    /// The number of the last call that has used it.
    pub(super) used_in: u64,
    /// The place is in [`Pool::changed`].
    pub(super) is_listed: bool,
}

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) width: Width,
    pub(super) owners: Vec<Owner>,
    /// The places that were updated since the last snapshot. Some may have had another owner since.
    pub(super) changed: Vec<u32>,
    free: Vec<u32>,
    hand: usize,
    /// The calls at which the hand began this turn and the one before. A row that was not used since may leave.
    turns_began: [u64; 2],
    /// The last call in which no row could leave.
    exhausted_in: u64,
}

#[derive(Debug)]
pub(in crate::resident) struct Places {
    pub(super) pools: Vec<Pool>,
    /// In bytes. The rows of one call, and pinned ones, may exceed it.
    pub(super) capacity: usize,
    pub(super) call: u64,
    /// The places that later calls have given still have their rows.
    pub(super) outdated_call: u64,
    pub(super) backlog: Backlog,
    /// The numbers of the next snapshot, and of the last one that was stored.
    pub(super) open: u64,
    pub(super) stored: u64,
}

impl Places {
    pub(in crate::resident) fn new() -> Self {
        Places {
            pools: Vec::new(),
            capacity: 0,
            call: 0,
            outdated_call: 0,
            backlog: Backlog::default(),
            open: 1,
            stored: 0,
        }
    }

    /// Forgets all rows.
    pub(in crate::resident) fn emptied(&self) -> Self {
        Places { pools: Vec::new(), outdated_call: self.call, backlog: Backlog::default(), ..*self }
    }

    /// Follows a change of rows on the host, which the places that were given so far lack.
    pub(in crate::resident) fn outdate(&mut self) {
        self.outdated_call = self.call;
    }

    /// The position of the table's pool, which the first call makes.
    pub(super) fn pool_of(&mut self, schema: &TableSchema) -> usize {
        let width = Width::of(schema);
        self.pools.iter().position(|pool| pool.width == width).unwrap_or_else(|| {
            let owners = vec![Owner::default()];
            let (changed, free) = Default::default();
            self.pools.push(Pool {
                width,
                owners,
                changed,
                free,
                hand: 0,
                turns_began: [0; 2],
                exhausted_in: 0,
            });
            self.pools.len() - 1
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.pools.iter().map(|pool| pool.owners.len() * pool.width.bytes()).sum()
    }

    /// Of the rows that the next snapshot takes.
    pub(in crate::resident) fn changed_bytes(&self) -> usize {
        self.pools.iter().map(|pool| pool.changed.len() * pool.width.bytes()).sum()
    }

    /// Whether a commit should soon let rows leave.
    pub(in crate::resident) fn is_crowded(&self) -> bool {
        self.changed_bytes() > self.capacity / 4
    }

    /// For a row that has left the host's cache.
    pub(in crate::resident) fn release(&mut self, schema: &TableSchema, place: u32) {
        if place != NOWHERE {
            let pool = self.pool_of(schema);
            let pool = &mut self.pools[pool];
            self.outdated_call = self.outdated_call.max(pool.owners[place as usize].used_in);
            pool.occupy(place, 0, 0, 0);
            pool.free.push(place);
        }
    }

    /// A place for a new row: a free one, a further one within the capacity, or that of a row that was not used lately.
    pub(super) fn claim(&mut self, pool: usize, tables: &mut BTreeMap<u32, TableRows>) -> u32 {
        let has_room = self.bytes() + self.pools[pool].width.bytes() <= self.capacity;
        let pool = &mut self.pools[pool];
        if let Some(place) = pool.free.pop() {
            return place;
        }
        let Some(place) = (!has_room).then(|| pool.next_cold(self.call, self.stored)).flatten() else {
            pool.owners.push(Owner::default());
            return pool.owners.len() as u32 - 1;
        };
        let Owner { key, table, used_in, .. } = pool.owners[place];
        self.outdated_call = self.outdated_call.max(used_in);
        if let Some(table) = tables.get_mut(&table)
            && let Some(slot) = table.slot_of(key)
        {
            table.row_mut(slot).0.place = NOWHERE;
        }
        place as u32
    }
}

impl Pool {
    /// The place gets a row that the host has too.
    pub(super) fn occupy(&mut self, place: u32, table: u32, key: u64, used_in: u64) {
        let owner = &mut self.owners[place as usize];
        *owner = Owner { key, table, used_in, is_listed: owner.is_listed, ..Owner::default() };
    }

    pub(super) fn note_update(&mut self, place: u32, steps: u32, snapshot: u64) {
        let owner = &mut self.owners[place as usize];
        owner.steps = steps;
        owner.changed_in = snapshot;
        if !std::mem::replace(&mut owner.is_listed, true) {
            self.changed.push(place);
        }
    }

    fn next_cold(&mut self, call: u64, stored: u64) -> Option<usize> {
        let mut turns = 0;
        while self.exhausted_in != call {
            self.hand += 1;
            match self.owners.get(self.hand) {
                Some(owner) if owner.used_in < self.turns_began[1] && owner.changed_in <= stored => {
                    return Some(self.hand);
                }
                Some(_) => {}
                None => {
                    self.hand = NOWHERE as usize;
                    self.turns_began = [call, self.turns_began[0]];
                    turns += 1;
                    if turns == TURNS_MAX {
                        self.exhausted_in = call;
                    }
                }
            }
        }
        None
    }
}
