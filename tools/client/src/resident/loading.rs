//! Brings the rows that are not resident, for a call that waits or for a coming batch.
//!
//! A load *claims* its ids, so that no other load brings them. They are therefore not resident until it ends, no step can change
//! them meanwhile, and the servers' records are still current when they arrive. Only the end of the hold makes a load void.

use std::sync::Arc;

use evershard_proto::key::key_of;
use evershard_proto::limits::PULL_PART_BYTES;
use evershard_proto::record::{self, HEAD_WORDS};
use evershard_proto::v1::ErrorKind;
use evershard_row::RowHeader;
use evershard_schema::TableSchema;
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::cache::Found;
use super::state::{Shared, State};
use super::table_rows::ABSENT;
use crate::pull::{PullOptions, Wanted, pull_each};
use crate::{Error, Table};

/// Batches that are prefetched at the same time.
const PREFETCHES_AT_ONCE: usize = 2;
/// A load takes the lock for this many floats at a time, so that a step does not wait for all of it.
const INSERTED_FLOATS_MAX: usize = 1 << 15;

/// The ids of a coming batch, by table.
pub(super) type Prefetch = Vec<(u32, Vec<u64>)>;

/// Ids that are claimed.
#[derive(Debug)]
#[must_use = "no other load brings its ids"]
pub(super) struct Load {
    hold: Option<u64>,
    tables: Vec<TableLoad>,
}

#[derive(Debug)]
pub(super) struct TableLoad {
    pub(super) schema: Arc<TableSchema>,
    pub(super) ids: Vec<u64>,
    pub(super) headers: Vec<RowHeader>,
    pub(super) floats: Vec<f32>,
}

/// Refuses a table that cannot be resident.
pub(super) fn check_fits(table: &Table) -> Result<(), Error> {
    let refuse =
        |why: &str| Err(Error::invalid(format!("table {:?} cannot be resident: {why}", table.name())));
    let schema = TableSchema::new(table.number(), table.definition());
    let schema = schema.map_err(|error| Error::invalid(error.to_string()))?.ordered(true);
    if schema.tensor().is_some() {
        return refuse("it is a dense tensor");
    }
    if (HEAD_WORDS + schema.shape().floats()) * size_of::<f32>() > PULL_PART_BYTES {
        return refuse("a row has more than 512 KiB with its optimizer state");
    }
    Ok(())
}

/// The slots of all ids, or else a load of those missing ones that no other load brings. The tables must be held.
///
/// # Errors
/// UNKNOWN_TABLE for one that was dropped.
pub(super) fn find(
    shared: &Shared,
    state: &mut State,
    wanted: &[(u32, &[u64])],
) -> Result<Result<Vec<Found>, Load>, Error> {
    if let Some((dropped, _)) = wanted.iter().find(|(table, _)| !state.cache.tables.contains_key(table)) {
        let name = shared.names.get(dropped).map_or("", String::as_str);
        return Err(Error::refused(
            ErrorKind::UnknownTable,
            format!("table {name:?} was dropped or replaced"),
        ));
    }
    let mut load = Load { hold: state.hold, tables: Vec::new() };
    let mut found = Vec::with_capacity(wanted.len());
    for &(table, ids) in wanted {
        let Some(rows) = state.cache.tables.get_mut(&table) else { continue };
        let (slots, mut ids) = rows.find(ids);
        if ids.is_empty() {
            found.push(Found { table, slots });
        }
        ids.retain(|id| rows.loading.insert(key_of(table, *id)));
        if !ids.is_empty() {
            state.counts.pulled_rows += ids.len() as u64;
            let schema = Arc::clone(&rows.schema);
            load.tables.push(TableLoad { schema, ids, headers: Vec::new(), floats: Vec::new() });
        }
    }
    Ok(if found.len() == wanted.len() { Ok(found) } else { Err(load) })
}

/// Runs until the rows are dropped.
pub(super) async fn prefetch(shared: Arc<Shared>, queue: mpsc::Receiver<Prefetch>) {
    let closed = shared.closed.clone();
    let one = move |batch| prefetch_one(Arc::clone(&shared), batch);
    closed.run_until_cancelled(ReceiverStream::new(queue).for_each_concurrent(PREFETCHES_AT_ONCE, one)).await;
}

async fn prefetch_one(shared: Arc<Shared>, batch: Prefetch) {
    let own = Arc::clone(&shared);
    if let Ok(Some(load)) = tokio::task::spawn_blocking(move || claim_ahead(&own, &batch)).await {
        // The lookup repeats a load that fails, and reports its error.
        let _ = load.run(shared).await;
    }
}

fn claim_ahead(shared: &Shared, batch: &Prefetch) -> Option<Load> {
    let hold = shared.lock().hold;
    let mut all = Load { hold, tables: Vec::new() };
    for (table, ids) in batch {
        let mut state = shared.lock();
        let cache = &state.cache;
        let has_room = cache.bytes() <= cache.capacity.saturating_add(cache.capacity / 4);
        if has_room
            && state.hold == hold
            && let Ok(Err(load)) = find(shared, &mut state, &[(*table, ids)])
        {
            all.tables.extend(load.tables);
        }
    }
    Some(all).filter(|load| !load.is_empty())
}

impl Load {
    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Makes the rows resident, and gives up the claim even if it fails.
    pub(super) async fn run(mut self, shared: Arc<Shared>) -> Result<(), Error> {
        let pulled = self.pull(&shared).await;
        let is_pulled = pulled.is_ok();
        let finish = move || {
            self.tables.iter_mut().for_each(|table| table.finish(&shared, self.hold, is_pulled));
            shared.note_load();
        };
        tokio::task::spawn_blocking(finish).await.map_err(|_| Error::Closed)?;
        pulled
    }

    async fn pull(&mut self, shared: &Shared) -> Result<(), Error> {
        let mut wanted = Vec::new();
        let mut targets = Vec::new();
        for TableLoad { schema, ids, headers, floats } in &mut self.tables {
            let (number, shape) = (schema.number(), schema.shape());
            let name = shared.names.get(&number).map_or("", String::as_str);
            *headers = vec![ABSENT; ids.len()];
            *floats = vec![0.0; ids.len() * shape.floats()];
            wanted.push(Wanted {
                wants_records: true,
                ..Wanted::all((number, name), HEAD_WORDS + shape.floats(), ids)
            });
            targets.push((shape, headers, floats));
        }
        let take = |position: usize, place: usize, bytes: &[u8]| {
            let (shape, headers, floats) = &mut targets[position];
            let (steps, flags) = record::head(bytes);
            let header = RowHeader { version: 0, steps, flags };
            let row = &mut floats[place * shape.floats()..][..shape.floats()];
            record::read_floats(bytes, &mut row[shape.floats() - shape.stored_floats(header)..]);
            headers[place] = header;
        };
        pull_each(&shared.inner, &wanted, PullOptions::default(), take).await.map(drop)
    }
}

impl TableLoad {
    /// Gives up the claim on its ids.
    pub(super) fn finish(&mut self, shared: &Shared, hold: Option<u64>, is_pulled: bool) {
        let TableLoad { schema, ids, headers, floats } = self;
        let (number, shape) = (schema.number(), schema.shape());
        let rows = INSERTED_FLOATS_MAX.div_ceil(shape.floats());
        let mut wide = Vec::new();
        for ((ids, headers), floats) in
            ids.chunks(rows).zip(headers.chunks(rows)).zip(floats.chunks_mut(rows * shape.floats()))
        {
            for ((id, header), row) in ids.iter().zip(headers).zip(floats.chunks_exact_mut(shape.floats())) {
                if is_pulled && !header.is_live() {
                    schema.fill_new_words(*id, &mut row[..shape.dim as usize], &mut wide);
                }
            }
            let mut state = shared.lock();
            let is_current = state.hold == hold;
            let Some(table) = state.cache.tables.get_mut(&number).filter(|_| is_current) else { return };
            for ((id, header), row) in ids.iter().zip(headers).zip(floats.chunks_exact(shape.floats())) {
                let key = key_of(number, *id);
                table.loading.remove(&key);
                if is_pulled {
                    table.insert(key, *header, row);
                }
            }
        }
    }
}
