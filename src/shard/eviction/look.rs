//! A look over all records of a table: those in memory, then those that are on disk only.
//!
//! A record that exists throughout is met exactly once, also if it leaves memory or returns meanwhile. One that is made meanwhile
//! may be met only the next time.
//!
//! Invariants:
//! - the lock is held for a slice at a time, never over I/O;
//! - no more than [`ROWS_PER_SECOND`] records a second.
//!
//! Not here: which of them go (`judge`).

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use evershard_model::TableSchema;
use evershard_process::failpoints::scaled;
use evershard_proto::shard_command::EvictedRow;
use evershard_storage::mutants::Mutant;
use evershard_storage::table::{RowHeader, RowRef, RowShape, Table};

use super::judge::{CutOff, Judge};
use crate::state::Fetched;
use crate::{Rows, ShardError};

/// Records looked at under one taking of the lock.
const SLICE: u32 = if cfg!(test) { 3 } else { 1024 };
/// Records a second: a look is in no hurry, and pushes are.
const ROWS_PER_SECOND: u32 = 1_000_000;

/// What a look over a table found to go, by what it was decided.
#[derive(Debug, PartialEq, Eq)]
pub struct Found {
    pub cut_off: CutOff,
    /// In order of their keys.
    pub rows: Vec<EvictedRow>,
}

/// Looks over a table. `None` when `go_on`, asked between slices, said no, or the table was dropped or outgrew memory.
/// Blocks on the disk, and to keep to its rate.
///
/// # Errors
/// [`ShardError`] when the store cannot be read; damage was reported.
pub fn look(
    rows: &Rows,
    schema: &TableSchema,
    cut_off: CutOff,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Option<Found>, ShardError> {
    let mut look = Look {
        rows,
        number: schema.number(),
        shape: schema.shape(),
        judge: Judge::new(*schema.rules(), cut_off, rows.scope().range).with_precision(schema.precision()),
        begun: Instant::now(),
        seen: 0,
        slice: scaled("scan::slice_rows", SLICE),
    };
    let live_rows = || rows.read().live_rows(schema.number());
    let epoch = || rows.read().table(schema.number()).and_then(Table::resident_epoch);
    let counts_twice = Mutant::SpilledCountedTwice.is_on();
    if !counts_twice && !Mutant::OutdatedRuleEvicts.is_on() && look.judge.keeps_all(live_rows()) {
        return Ok(Some(Found { cut_off, rows: Vec::new() }));
    }
    let is_complete = match epoch() {
        _ if counts_twice => look.memory(go_on) && (epoch().is_some() || look.disk(&[], go_on)?),
        Some(begun) => look.memory(go_on) && epoch() == Some(begun),
        None => match look.unflushed(go_on) {
            Some(heard) => look.disk(&heard, go_on)?,
            None => false,
        },
    };
    let live_rows = if counts_twice { Some(u64::MAX) } else { live_rows() };
    Ok(is_complete.then(|| Found { cut_off, rows: look.judge.finish(live_rows) }))
}

struct Look<'a> {
    rows: &'a Rows,
    number: u32,
    shape: RowShape,
    judge: Judge,
    begun: Instant,
    seen: u32,
    slice: u32,
}

impl Look<'_> {
    /// Hears a table that is all in memory.
    fn memory(&mut self, go_on: &mut dyn FnMut() -> bool) -> bool {
        let mut next = 0;
        loop {
            {
                let set = self.rows.read();
                let Some(table) = set.table(self.number) else { return false };
                let end = table.slots().min(next + self.slice);
                for number in next..end {
                    if let Some((key, row)) = table.row_at(number)
                        && !row.is_tombstone()
                    {
                        self.judge.hear(key, row);
                    }
                }
                if end == table.slots() {
                    return true;
                }
                next = end;
            }
            if !go_on() {
                return false;
            }
            self.pace();
        }
    }

    /// Hears the records that the store does not have as they are, and returns their keys in order.
    fn unflushed(&mut self, go_on: &mut dyn FnMut() -> bool) -> Option<Vec<u64>> {
        let mut slots = self.rows.read().table(self.number)?.unflushed();
        let (mut keys, mut next) = (Vec::new(), Some(0));
        while let Some(first) = next {
            let (some, later) = slots.take_some(first, self.slice as usize);
            let set = self.rows.read();
            let table = set.table(self.number)?;
            keys.extend(some.iter().filter_map(|slot| Some(table.row_at(*slot)?.0)));
            next = later;
        }
        // A key may have left its slot for a later one.
        keys.sort_unstable();
        keys.dedup();
        let mut heard = 0;
        for first in (0..keys.len()).step_by(self.slice as usize) {
            {
                let set = self.rows.read();
                let table = set.table(self.number)?;
                for at in first..keys.len().min(first + self.slice as usize) {
                    // One that has left memory is in the store by now.
                    let Some(row) = table.find_slot(keys[at]).map(|slot| table.row(slot)) else { continue };
                    if !row.is_tombstone() {
                        self.judge.hear(keys[at], row);
                    }
                    keys[heard] = keys[at];
                    heard += 1;
                }
            }
            if !go_on() {
                return None;
            }
            self.pace();
        }
        keys.truncate(heard);
        Some(keys)
    }

    /// Hears the records in the store, except for these keys.
    fn disk(&mut self, heard: &[u64], go_on: &mut dyn FnMut() -> bool) -> Result<bool, ShardError> {
        let floor = self.rows.read().floor(self.number);
        let (mut keys, mut fetched) = (Vec::new(), Fetched::default());
        let (mut misfit, mut stopped) = (None, false);
        let (rows, number, shape) = (self.rows, self.number, self.shape);
        let found = |key, header: RowHeader, floats: &[f32]| {
            // A table that is cleared while this looks may be judged by rows that are none: those go by version, so none is lost.
            if header.is_tombstone() || header.version < floor || heard.binary_search(&key).is_ok() {
                return ControlFlow::Continue(());
            }
            if floats.len() != shape.stored_floats(header) {
                misfit = Some((key, floats.len()));
                return ControlFlow::Break(());
            }
            fetched.push(keys.len(), header, floats);
            keys.push(key);
            if keys.len() < self.slice as usize {
                return ControlFlow::Continue(());
            }
            self.hear_cold(&mut keys, &mut fetched);
            self.pace();
            if go_on() {
                return ControlFlow::Continue(());
            }
            stopped = true;
            ControlFlow::Break(())
        };
        let scanned =
            rows.store().scan_table((number, 0), || (), found).map_err(|source| rows.store_error(source));
        let scanned = scanned.and(match misfit {
            Some((key, found)) => Err(rows.misfit(number, key, found, shape)),
            None => Ok(()),
        });
        scanned.inspect_err(|error| rows.report(error))?;
        self.hear_cold(&mut keys, &mut fetched);
        Ok(!stopped)
    }

    /// A record that is also in memory is heard as it is there.
    fn hear_cold(&mut self, keys: &mut Vec<u64>, fetched: &mut Fetched) {
        if let Some(table) = self.rows.read().table(self.number) {
            for (position, header, floats) in fetched.iter() {
                let key = keys[position];
                match table.find_slot(key).map(|slot| table.row(slot)) {
                    Some(row) if row.is_tombstone() || Mutant::SpilledCountedTwice.is_on() => {}
                    Some(row) => self.judge.hear(key, row),
                    None => self.judge.hear(key, RowRef::from_parts(header, floats, self.shape)),
                }
            }
        }
        keys.clear();
        fetched.clear();
    }

    fn pace(&mut self) {
        fail::fail_point!("eviction::between_slices");
        self.seen = self.seen.saturating_add(self.slice);
        let due = Duration::from_secs(1) * self.seen / ROWS_PER_SECOND;
        std::thread::sleep(due.saturating_sub(self.begun.elapsed()));
    }
}
