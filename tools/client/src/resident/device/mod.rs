//! The directory of the resident rows that an accelerator has. The caller owns that memory, and does the float arithmetic.
//!
//! ```text
//! locate -> gather -> plan_updates -> update -> ... -> snapshot or cut -> download -> Snapshot::store
//! ```
//!
//! The accelerator has a copy of some of the host's rows. The host keeps every row's counts and notes current, but the floats of
//! an updated row only arrive with a snapshot. The caller must:
//! - make one call at a time, and carry out its result before the next, apart from those of `background`;
//! - store each snapshot before it takes another;
//! - store a snapshot before [`ResidentRows::lookup`] and [`ResidentRows::assign`], and never call [`ResidentRows::train`].

mod background;
mod places;
mod snapshot;
mod updates;

use std::collections::BTreeMap;

pub use self::background::CaughtUp;
pub use self::places::Width;
pub(super) use self::places::{NOWHERE, Places};
pub use self::snapshot::Snapshot;
pub(super) use self::updates::Pushed;
pub use self::updates::{Cleaned, Kernel, Update};
use super::ResidentRows;
use super::cache::{Cache, Found};
use super::state::State;
use super::table_rows::TableRows;
use crate::{Error, Table};

/// Rows that must be written to a pool before it is used.
#[derive(Debug)]
pub struct Arrivals {
    /// Identifies the pool.
    pub width: Width,
    /// How many rows the pool must have, with its row of zeros.
    pub rows: usize,
    /// Of the new rows.
    pub places: Vec<i64>,
    /// Their weights and optimizer state.
    pub floats: Vec<f32>,
}

/// The ids of a lookup.
#[derive(Debug, Clone, Copy)]
pub struct Lookup<'a> {
    /// Its table.
    pub table: &'a Table,
    /// The distinct ones.
    pub ids: &'a [u64],
    /// For each wanted row, its position in `ids`. The position after the last stands for zeros. `None` wants each id once.
    pub inverse: Option<&'a [i64]>,
}

/// What the lookups of one pool read.
#[derive(Debug)]
pub struct Gather {
    /// Identifies the pool.
    pub width: Width,
    /// Of the wanted rows, one piece after another.
    pub places: Vec<i32>,
    /// The rows of each piece.
    pub sizes: Vec<usize>,
    /// The position of each piece's lookup. `None` for a piece that only aligns the next one.
    pub lookups: Vec<Option<usize>>,
}

impl Gather {
    /// The rounding of a matrix product can depend on the alignment of its operands, up to 256 bytes. A weight has at least two.
    const ALIGNED_WEIGHTS: usize = 128;

    fn add(&mut self, lookup: usize, places: impl ExactSizeIterator<Item = u32>) {
        let rows = (Self::ALIGNED_WEIGHTS >> self.width.dim.trailing_zeros()).max(1);
        let start = self.places.len().next_multiple_of(rows);
        if start > self.places.len() {
            self.sizes.push(start - self.places.len());
            self.lookups.push(None);
            self.places.resize(start, NOWHERE.cast_signed());
        }
        self.sizes.push(places.len());
        self.lookups.push(Some(lookup));
        self.places.extend(places.map(u32::cast_signed));
    }
}

impl ResidentRows {
    /// Gives the rows places on the accelerator. `None` for a follower without a hold, which must pull them.
    ///
    /// # Errors
    /// As [`ResidentRows::lookup`].
    pub async fn locate(
        &self,
        lookups: &[Lookup<'_>],
    ) -> Result<Option<(Vec<Arrivals>, Vec<Gather>)>, Error> {
        let wanted = Vec::from_iter(lookups.iter().map(|lookup| (lookup.table, lookup.ids)));
        let locate = |state: &mut State, found: &[Found]| {
            let gathers = gathers_of(&mut state.cache, lookups, found);
            state.cache.trim();
            (state.cache.places.backlog.take_arrivals(), gathers)
        };
        self.with_rows(&wanted, locate).await
    }

    /// Sets how many bytes the pools may have together. They do not shrink.
    pub fn set_device_capacity(&self, bytes: usize) {
        self.shared.lock().cache.places.capacity = bytes;
    }

    /// The bytes of the rows that only the accelerator has, apart from those of a snapshot.
    #[must_use]
    pub fn device_changed_bytes(&self) -> usize {
        self.shared.lock().cache.places.changed_bytes()
    }

    /// Forgets what the accelerator has, so that the caller can free its pools.
    ///
    /// # Errors
    /// INVALID if the host lacks an update.
    pub fn clear_device(&self) -> Result<(), Error> {
        let cache = &mut self.shared.lock().cache;
        if cache.places.changed_bytes() > 0 || cache.places.stored + 1 < cache.places.open {
            return Err(Error::invalid("the accelerator has updates that no snapshot has stored"));
        }
        for table in cache.tables.values_mut() {
            (0..table.len()).for_each(|slot| table.row_mut(slot).0.place = NOWHERE);
        }
        cache.places = cache.places.emptied();
        Ok(())
    }
}

fn gathers_of(cache: &mut Cache, lookups: &[Lookup<'_>], found: &[Found]) -> Vec<Gather> {
    let placed = place(cache, found);
    let mut gathers = Vec::from_iter(cache.places.pools.iter().map(|pool| Gather {
        width: pool.width,
        lookups: Vec::new(),
        sizes: Vec::new(),
        places: Vec::new(),
    }));
    for (at, (lookup, (pool, places))) in lookups.iter().zip(placed).enumerate() {
        let place_of = |at: &i64| places.get(*at as usize).copied().unwrap_or(NOWHERE);
        match lookup.inverse {
            Some(inverse) => gathers[pool].add(at, inverse.iter().map(place_of)),
            None => gathers[pool].add(at, places.iter().copied()),
        }
    }
    gathers.retain(|gather| !gather.lookups.is_empty());
    gathers
}

/// Returns for each of `found` its pool and its places. The backlog gets the arrivals of each pool.
fn place(cache: &mut Cache, found: &[Found]) -> Vec<(usize, Vec<u32>)> {
    let Cache { tables, places, .. } = cache;
    places.call += 1;
    // All rows count as used before any of them takes another's place.
    let mut placed = Vec::from_iter(found.iter().map(|found| touch(&tables[&found.table], found, places)));
    let mut arrivals = Vec::from_iter(places.pools.iter().map(|pool| Arrivals {
        width: pool.width,
        rows: 0,
        places: Vec::new(),
        floats: Vec::new(),
    }));
    for (found, (pool, own)) in found.iter().zip(&mut placed) {
        for (slot, place) in found.slots.iter().zip(own).filter(|(_, place)| **place == NOWHERE) {
            *place = bring(tables, (found.table, *slot), places, *pool, &mut arrivals[*pool]);
        }
    }
    for (arrivals, pool) in arrivals.iter_mut().zip(&places.pools) {
        arrivals.rows = pool.owners.len();
    }
    places.backlog.arrivals.extend(arrivals);
    placed
}

/// A row without a current copy gets [`NOWHERE`].
fn touch(table: &TableRows, found: &Found, places: &mut Places) -> (usize, Vec<u32>) {
    let pool = places.pool_of(&table.schema);
    let owners = &mut places.pools[pool].owners;
    let touch = |slot: &usize| {
        let entry = table.row(*slot).0;
        owners[entry.place as usize].used_in = places.call;
        if entry.is_stale { NOWHERE } else { entry.place }
    };
    (pool, found.slots.iter().map(touch).collect())
}

fn bring(
    tables: &mut BTreeMap<u32, TableRows>,
    (number, slot): (u32, usize),
    places: &mut Places,
    pool: usize,
    arrivals: &mut Arrivals,
) -> u32 {
    let known = *tables[&number].row(slot).0;
    // Another lookup of this call has brought it.
    if known.place != NOWHERE && !known.is_stale {
        return known.place;
    }
    let place = if known.place == NOWHERE { places.claim(pool, tables) } else { known.place };
    places.pools[pool].occupy(place, number, known.key, places.call);
    let Some(table) = tables.get_mut(&number) else { return NOWHERE };
    let entry = table.row_mut(slot).0;
    entry.place = place;
    entry.is_stale = false;

    let start = arrivals.floats.len();
    arrivals.floats.resize(start + arrivals.width.floats, 0.0);
    arrivals.places.push(place.into());
    let (weights, state) = arrivals.floats[start..].split_at_mut(arrivals.width.dim);
    let (words, rest) = table.row(slot).1.split_at(table.layout.shape.dim as usize);
    table.schema.precision().widen(words, weights);
    if known.header().is_live() {
        state.copy_from_slice(&rest[..state.len()]);
    } else if let Some(optimizer) = table.schema.optimizer() {
        optimizer.initial_state(state);
    }
    place
}
