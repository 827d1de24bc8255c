//! Brings the rows that an accelerator has updated back to the host, and into the parts of a span.

use std::collections::BTreeMap;
use std::sync::Arc;

use evershard_proto::push_body::PushBodyBuilder;
use evershard_row::RowHeader;
use evershard_schema::TableSchema;
use parking_lot::Mutex;

use super::places::{Owner, Width};
use crate::Error;
use crate::resident::ResidentRows;
use crate::resident::ages::Ages;
use crate::resident::cache::Cache;
use crate::resident::span;
use crate::resident::state::{Shared, State};
use crate::resident::table_rows::TableRows;
use crate::routing_cache::RoutingTable;

/// The cache is locked for this many floats at a time, so that a step does not wait for all of a snapshot.
const STORED_FLOATS_MAX: usize = 1 << 15;

/// The rows of one pool.
#[derive(Debug)]
struct Taken {
    width: Width,
    places: Vec<i64>,
    owners: Vec<Owner>,
    /// For a span: the rows' notes, one after another.
    notes: Vec<f32>,
}

/// The rows that were updated since the snapshot before. The caller copies them before the accelerator's next update.
#[derive(Debug)]
pub struct Snapshot {
    shared: Arc<Shared>,
    number: u64,
    hold: Option<u64>,
    pools: Vec<Taken>,
    schemas: BTreeMap<u32, Arc<TableSchema>>,
    /// If it belongs to a span.
    routing: Option<Arc<RoutingTable>>,
    /// The span's parts with these rows, from [`Snapshot::store`] until the commit.
    pub(in crate::resident) parts: Mutex<Option<Vec<(u64, PushBodyBuilder)>>>,
}

impl ResidentRows {
    /// One for the host alone. `None` if the host has every update.
    #[must_use]
    pub fn snapshot(&self) -> Option<Snapshot> {
        Snapshot::take(&self.shared, &mut self.shared.lock(), None)
    }
}

impl Snapshot {
    /// With the `routing` of a span, its rows leave the tables' lists of changed keys.
    pub(in crate::resident) fn take(
        shared: &Arc<Shared>,
        state: &mut State,
        routing: Option<&Arc<RoutingTable>>,
    ) -> Option<Self> {
        let Cache { tables, places, .. } = &mut state.cache;
        if places.changed_bytes() == 0 {
            return None;
        }
        let number = places.open;
        places.open += 1;
        let mut counts = BTreeMap::<u32, usize>::new();
        let mut pools = Vec::new();
        for pool in places.pools.iter_mut().filter(|pool| !pool.changed.is_empty()) {
            let mut taken =
                Taken { width: pool.width, places: Vec::new(), owners: Vec::new(), notes: Vec::new() };
            for place in std::mem::take(&mut pool.changed) {
                let owner = &mut pool.owners[place as usize];
                owner.is_listed = false;
                if owner.changed_in == number {
                    taken.places.push(place.into());
                    taken.owners.push(*owner);
                }
            }
            for owners in taken.owners.chunk_by(|a, b| a.table == b.table) {
                *counts.entry(owners[0].table).or_default() += owners.len();
                let table = &tables[&owners[0].table];
                if routing.is_some() && table.layout.shape.notes > 0 {
                    let slots = owners.iter().filter_map(|owner| table.slot_of(owner.key));
                    taken
                        .notes
                        .extend(slots.flat_map(|slot| &table.row(slot).1[table.layout.shape.notes_at()..]));
                }
            }
            pools.push(taken);
        }
        for (table, count) in counts.iter().filter(|_| routing.is_some()) {
            let Some(table) = tables.get_mut(table) else { continue };
            let mut changed = std::mem::take(&mut table.changed);
            if changed.len() > *count {
                let pool = places.pool_of(&table.schema);
                let owner_of = |slot| places.pools[pool].owners[table.row(slot).0.place as usize];
                changed.retain(|key| {
                    table.slot_of(*key).is_some_and(|slot| owner_of(slot).changed_in != number)
                });
                table.changed = changed;
            }
        }
        let schemas = counts.keys().map(|table| (*table, Arc::clone(&tables[table].schema))).collect();
        let (shared, routing) = (Arc::clone(shared), routing.cloned());
        Some(Snapshot { shared, number, hold: state.hold, pools, schemas, routing, parts: Mutex::default() })
    }

    /// Each pool that it needs, with the places.
    pub fn places(&self) -> impl Iterator<Item = (Width, &[i64])> {
        self.pools.iter().map(|taken| (taken.width, &taken.places[..]))
    }

    /// The bytes of its rows.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pools.iter().map(|taken| taken.places.len() * taken.width.bytes()).sum()
    }

    /// Takes the rows of [`Snapshot::places`].
    ///
    /// # Errors
    /// INVALID if their number differs.
    pub fn store(&self, floats: &[&[f32]]) -> Result<(), Error> {
        let sizes = self.pools.iter().map(|taken| taken.places.len() * taken.width.floats);
        if !sizes.eq(floats.iter().map(|floats| floats.len())) {
            return Err(Error::invalid("a snapshot needs one row for each of its places"));
        }
        for (taken, floats) in self.pools.iter().zip(floats) {
            let rows = STORED_FLOATS_MAX.div_ceil(taken.width.floats);
            for (owners, floats) in taken.owners.chunks(rows).zip(floats.chunks(rows * taken.width.floats)) {
                self.write_back(owners, floats, taken.width);
            }
        }
        if let Some(routing) = &self.routing {
            *self.parts.lock() = Some(span::lay_out(&self.shared, self.records(floats).values(), routing).0);
        }
        self.shared.lock().cache.places.stored = self.number;
        Ok(())
    }

    /// A row that has expired meanwhile keeps its initial weights.
    fn write_back(&self, owners: &[Owner], floats: &[f32], width: Width) {
        let mut state = self.shared.lock();
        let is_current = state.hold == self.hold;
        for (owner, row) in owners.iter().zip(floats.chunks_exact(width.floats)).filter(|_| is_current) {
            let Some(table) = state.cache.tables.get_mut(&owner.table) else { continue };
            let Some(slot) = table.slot_of(owner.key) else { continue };
            let (entry, record) = table.row_mut(slot);
            if entry.header().is_live() {
                narrow(&self.schemas[&owner.table], row, record);
            }
        }
    }

    /// The records as they were at the cut, by table.
    fn records(&self, floats: &[&[f32]]) -> BTreeMap<u32, TableRows> {
        let empty = |(number, schema): (&u32, &Arc<TableSchema>)| {
            (*number, TableRows::new(TableSchema::clone(schema), Ages::default()))
        };
        let mut tables = BTreeMap::from_iter(self.schemas.iter().map(empty));
        let mut record = Vec::new();
        for (taken, floats) in self.pools.iter().zip(floats) {
            let mut notes = taken.notes.iter();
            for (owner, row) in taken.owners.iter().zip(floats.chunks_exact(taken.width.floats)) {
                let Some(table) = tables.get_mut(&owner.table) else { continue };
                let shape = table.layout.shape;
                record.resize(shape.notes_at(), 0.0);
                narrow(&table.schema, row, &mut record);
                record.extend(notes.by_ref().take(shape.notes as usize));
                table.insert(owner.key, RowHeader { steps: owner.steps, ..RowHeader::default() }, &record);
                table.changed.push(owner.key);
            }
        }
        tables
    }
}

/// Writes the weights and the optimizer state of a pool's row to a record. The accelerator has rounded 16-bit weights already.
fn narrow(schema: &TableSchema, row: &[f32], record: &mut [f32]) {
    let (weights, state) = row.split_at(schema.dim() as usize);
    let (words, rest) = record.split_at_mut(schema.shape().dim as usize);
    schema.precision().narrow(weights, words);
    rest[..state.len()].copy_from_slice(state);
}
