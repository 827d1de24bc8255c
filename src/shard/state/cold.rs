//! Rows that are on disk only: reading them, and bringing them to memory.
//!
//! Who needs a row that is absent from a table that is not whole, reads it from the store: without a lock, in batches. What is
//! read is the row's current content as long as the key stays absent (`evershard_storage::table`, `residency`), because what is
//! not in memory is in the store as it is.
//!
//! - A pull reads, answers, and offers what it read to memory ([`take_in`]).
//! - Apply is the only one that changes rows: what it read stays right until it has changed it, whoever comes and goes.
//! - A prefetch is a pull that answers nobody.
//!
//! Not here: when rows leave (`rows`, `crate::memory`).

use std::sync::atomic::{AtomicU64, Ordering};

use evershard_storage::table::{Departures, Probe, RowHeader, RowShape, Table};
use evershard_telemetry::metric_definitions as metric;

use super::error::ShardError;
use super::rows::Rows;

/// Rows taken in under one taking of the lock.
const TAKEN_IN_AT_ONCE: usize = 256;
/// Bytes of rows that are copied under one taking of the lock, unless a single row has more.
const LOCKED_BYTES_MAX: usize = 1 << 20;
/// Floats that a buffer of rows has room for from one message to the next.
const KEPT_FLOATS_MAX: usize = 1 << 20;

/// Rows to copy under one taking of the lock: at most `rows_max`, and fewer of wide ones. A block of a dense tensor has a hundred
/// times the bytes of an embedding, and pulls and pushes wait as long.
pub(crate) fn rows_a_lock(rows_max: usize, shape: RowShape) -> usize {
    let row_bytes = shape.floats() * size_of::<f32>();
    (LOCKED_BYTES_MAX / row_bytes.max(1)).clamp(1, rows_max)
}

/// How pushes came by their cold rows since the replica was opened; the node's metrics count the same over all its replicas.
#[derive(Debug, Default)]
pub struct ColdCounts {
    prefetched: AtomicU64,
    read_by_apply: AtomicU64,
    hints_to_skip: AtomicU64,
}

impl ColdCounts {
    /// Rows that a prefetch brought to memory, before apply had to.
    #[must_use]
    pub fn prefetched(&self) -> u64 {
        self.prefetched.load(Ordering::Relaxed)
    }

    /// Rows that apply read while it and all pushes behind it waited.
    #[must_use]
    pub fn read_by_apply(&self) -> u64 {
        self.read_by_apply.load(Ordering::Relaxed)
    }

    pub(super) fn skip_hints(&self, hints: u64) {
        self.hints_to_skip.store(hints, Ordering::Relaxed);
    }

    pub(super) fn skips_hint(&self) -> bool {
        self.hints_to_skip
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }

    pub(super) fn add_prefetched(&self, rows: usize) {
        self.prefetched.fetch_add(rows as u64, Ordering::Relaxed);
        metrics::counter!(metric::PREFETCHED_ROWS_TOTAL).increment(rows as u64);
    }

    pub(crate) fn add_read_by_apply(&self, rows: usize) {
        self.read_by_apply.fetch_add(rows as u64, Ordering::Relaxed);
        metrics::counter!(metric::APPLY_COLD_ROWS_TOTAL).increment(rows as u64);
    }
}

/// Rows read from the store, by their positions in the list of keys that was asked for. Reused.
#[derive(Debug, Default)]
pub struct Fetched {
    /// Position, header, end in `floats`.
    heads: Vec<(usize, RowHeader, usize)>,
    floats: Vec<f32>,
}

impl Fetched {
    pub(crate) fn clear(&mut self) {
        self.heads.clear();
        self.floats.clear();
        // Of wide rows it would keep as many megabytes as it once read, and no budget knows of them.
        self.floats.shrink_to(KEPT_FLOATS_MAX);
    }

    pub(crate) fn push(&mut self, position: usize, header: RowHeader, floats: &[f32]) {
        self.floats.extend_from_slice(floats);
        self.heads.push((position, header, self.floats.len()));
    }

    /// Adds the rows of keys that began at position `first`.
    pub fn append(&mut self, first: usize, later: &Fetched) {
        later.iter().for_each(|(position, header, floats)| self.push(first + position, header, floats));
    }

    /// Rows and tombstones, in ascending order of their positions.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, RowHeader, &[f32])> {
        (0..self.heads.len()).map(|number| self.get(number))
    }

    /// The row of a number from 0 on, in the order of [`Fetched::iter`].
    pub(crate) fn get(&self, number: usize) -> (usize, RowHeader, &[f32]) {
        let (position, header, end) = self.heads[number];
        let start = number.checked_sub(1).map_or(0, |before| self.heads[before].2);
        (position, header, &self.floats[start..end])
    }

    pub(crate) fn len(&self) -> usize {
        self.heads.len()
    }
}

/// Keys of a table that were absent from memory at one moment.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    pub(crate) table: u32,
    pub(crate) keys: Vec<u64>,
    seen: Vec<Departures>,
    generation: u64,
    /// The table's floor: another one says that it was cleared since.
    floor: u64,
}

impl Absent {
    /// Of a table, under the lock.
    pub(crate) fn new(set: &super::rows::RowSet, table: u32) -> Self {
        Absent {
            table,
            keys: Vec::new(),
            seen: Vec::new(),
            generation: set.generation(),
            floor: set.floor(table),
        }
    }

    /// Adds a key that is absent from `table`, under the lock.
    pub(crate) fn push(&mut self, table: &Table, key: u64) {
        self.keys.push(key);
        self.seen.push(table.departures(key));
    }
}

/// The keys that are absent from memory and may be on disk, with the shape of their rows; `None` when there are none.
pub(crate) fn absent(rows: &Rows, number: u32, keys: &[u64]) -> Option<(Absent, RowShape)> {
    let set = rows.read();
    let table = set.table(number).filter(|table| !table.is_whole())?;
    let mut absent = Absent::new(&set, number);
    for keys in keys.chunks(Table::BATCH) {
        let probe = Probe::new(table, keys, 0);
        (0..keys.len())
            .filter(|at| probe.slot(table, *at).is_none() && table.may_be_on_disk(keys[*at]))
            .for_each(|at| absent.push(table, keys[at]));
    }
    Some((absent, table.shape())).filter(|(absent, _)| !absent.keys.is_empty())
}

/// Reads rows and tombstones from the store, adding those to `fetched` that are not below the table's floor. Blocks on the
/// disk.
///
/// # Errors
/// [`ShardError`]; damage was reported.
pub(crate) fn fetch(
    rows: &Rows,
    table: u32,
    shape: RowShape,
    keys: &[u64],
    fetched: &mut Fetched,
) -> Result<(), ShardError> {
    fail::fail_point!("fetch::before_read");
    let floor = rows.read().floor(table);
    let mut misfit = None;
    let read = rows.store().get_many(table, keys, |position, row| {
        let Some((header, floats)) = row.filter(|(header, _)| header.version >= floor) else { return };
        if !header.is_tombstone() && floats.len() != shape.stored_floats(header) {
            misfit.get_or_insert((keys[position], floats.len()));
            return;
        }
        fetched.push(position, header, floats);
    });
    let read = read.map_err(|source| rows.store_error(source));
    let result = read.and(match misfit {
        Some((key, found)) => Err(rows.misfit(table, key, found, shape)),
        None => Ok(()),
    });
    result.inspect_err(|error| rows.report(error))
}

/// Whether no snapshot was installed since `absent` was taken: what was read from the store meanwhile is of the same state.
pub(crate) fn are_those_of(rows: &Rows, absent: &Absent) -> bool {
    rows.read().generation() == absent.generation
}

/// Brings rows to memory that were read from the store after `absent` was taken; others leave for them. Rows whose keys came
/// or went meanwhile stay out. `fetched` must cover all keys: the others are remembered as not on disk. How many it brought.
pub(crate) fn take_in(rows: &Rows, absent: &Absent, fetched: &Fetched) -> usize {
    if fetched.len() < absent.keys.len() {
        note_not_on_disk(rows, absent, fetched);
    }
    let (mut taken_in, mut first) = (0, 0);
    while first < fetched.len() {
        let mut set = rows.write();
        if set.generation() != absent.generation || set.floor(absent.table) != absent.floor {
            break;
        }
        let Some(mut entry) = set.table_mut(absent.table) else { break };
        let at_once = rows_a_lock(TAKEN_IN_AT_ONCE, entry.table.shape());
        let last = (first + at_once).min(fetched.len());
        entry.make_room(last - first);
        for number in first..last {
            let (position, header, floats) = fetched.get(number);
            // A tombstone says what an absent key says.
            if !header.is_tombstone() {
                let (key, seen) = (absent.keys[position], absent.seen[position]);
                taken_in += usize::from(entry.table.load_absent(key, seen, header, floats));
            }
        }
        set.account();
        first = last;
    }
    taken_in
}

fn note_not_on_disk(rows: &Rows, absent: &Absent, fetched: &Fetched) {
    let mut set = rows.write();
    if set.generation() == absent.generation
        && let Some(entry) = set.table_mut(absent.table)
    {
        let mut found = fetched.iter().map(|(position, ..)| position).peekable();
        let lacking = (0..absent.keys.len()).filter(|at| found.next_if_eq(at).is_none());
        entry.table.note_not_on_disk(lacking.map(|at| (absent.keys[at], absent.seen[at])));
        set.account();
    }
}
