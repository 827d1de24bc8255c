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

use std::ops::{ControlFlow, RangeInclusive};
use std::time::{Duration, Instant};

use evershard_model::TableSchema;
use evershard_process::failpoints::scaled;
use evershard_proto::limits::EVICTED_ROWS_MAX;
use evershard_proto::shard_command::EvictedRow;
use evershard_storage::mutants::Mutant;
use evershard_storage::table::{RowHeader, RowRef, RowShape, Table};
use evershard_telemetry::metric_definitions as metric;

use super::judge::{CutOff, Judge};
use super::rarest::Windows;
use crate::state::Fetched;
use crate::{Rows, ShardError};

/// Records looked at under one taking of the lock.
const SLICE: u32 = if cfg!(test) { 3 } else { 1024 };
/// Records a second: a look is in no hurry, and pushes are.
pub(super) const ROWS_PER_SECOND: u32 = 1_000_000;

/// Called between slices with records that can go, often none. It must return only once they are evicted, and false to end the scan.
pub type Evict<'a> = &'a mut dyn FnMut(Vec<EvictedRow>) -> bool;

/// The result of a complete scan.
#[derive(Debug, PartialEq, Eq)]
pub struct Found {
    /// The records that are still to go, in order of their keys.
    pub rows: Vec<EvictedRow>,
    pub(crate) scanned: u64,
    /// Including `rows`.
    pub(super) evicted: u64,
    /// See the same names in `Judge`.
    pub(super) oldest_seconds: u64,
    pub(crate) counted_ids: u64,
}

/// Looks over a table, which counts about `counted_ids` for admission. `None` when `evict` said no, or the table was dropped or
/// outgrew memory. Blocks on the disk, and to keep to its rate.
///
/// # Errors
/// [`ShardError`] when the store cannot be read; damage was reported.
pub fn look(
    rows: &Rows,
    schema: &TableSchema,
    (cut_off, counted_ids): (CutOff, u64),
    evict: Evict<'_>,
) -> Result<Option<Found>, ShardError> {
    let mut look = Look {
        rows,
        number: schema.number(),
        shape: schema.shape(),
        judge: Judge::new(*schema.rules(), cut_off, rows.scope().range).with_precision(schema.precision()),
        sample: None,
        begun: Instant::now(),
        seen: 0,
        reported: 0,
        evicted: 0,
        slice: scaled("scan::slice_rows", SLICE),
    };
    let is_needless = look.judge.keeps_all(look.live_rows()) && !Mutant::OutdatedRuleEvicts.is_on();
    let is_complete = is_needless || (look.draw_sample(counted_ids, evict)? && look.pass(evict)?);
    metrics::counter!(metric::EVICTION_SCANNED_ROWS_TOTAL).increment(look.seen - look.reported);
    Ok(is_complete.then(|| {
        let rows = look.judge.finish(look.live_rows());
        let (oldest_seconds, counted_ids) = (look.judge.oldest_seconds, look.judge.counted_ids());
        Found {
            scanned: look.seen,
            evicted: look.evicted + rows.len() as u64,
            rows,
            oldest_seconds,
            counted_ids,
        }
    }))
}

struct Look<'a> {
    rows: &'a Rows,
    number: u32,
    shape: RowShape,
    judge: Judge,
    /// Set while a pass reads only these keys, and evicts nothing.
    sample: Option<Windows>,
    begun: Instant,
    seen: u64,
    /// Those that the metric has.
    reported: u64,
    evicted: u64,
    slice: u32,
}

impl Look<'_> {
    fn live_rows(&self) -> Option<u64> {
        if Mutant::SpilledCountedTwice.is_on() {
            Some(u64::MAX)
        } else {
            self.rows.read().live_rows(self.number)
        }
    }

    /// Gives the judge its thresholds, if it needs any. Returns false if the scan must end.
    fn draw_sample(&mut self, counted_ids: u64, evict: Evict<'_>) -> Result<bool, ShardError> {
        let live_rows = self.rows.read().live_rows(self.number).unwrap_or(0);
        let records = live_rows.max(counted_ids);
        let Some(sampler) = self.judge.sampler(records) else { return Ok(true) };
        let (windows, judge) =
            (Windows::new(self.rows.scope().range, records), std::mem::replace(&mut self.judge, sampler));
        self.sample = Some(windows);
        let is_complete = self.pass(evict)?;
        self.sample = None;
        let sample = std::mem::replace(&mut self.judge, judge);
        self.judge.learn(sample, windows.fraction(), live_rows.min(self.live_rows().unwrap_or(0)));
        Ok(is_complete)
    }

    /// Shows each record to the judge once. Returns whether it reached the end.
    fn pass(&mut self, evict: Evict<'_>) -> Result<bool, ShardError> {
        const ALL: RangeInclusive<u64> = 0..=u64::MAX;
        let (rows, number) = (self.rows, self.number);
        let epoch = || rows.read().table(number).and_then(Table::resident_epoch);
        if Mutant::SpilledCountedTwice.is_on() {
            return Ok(self.memory(evict) && (epoch().is_some() || self.disk(ALL, &[], evict)?));
        }
        if let Some(begun) = epoch() {
            return Ok(self.memory(evict) && epoch() == Some(begun));
        }
        let Some(heard) = self.unflushed(evict) else { return Ok(false) };
        for keys in self.sample.map_or(vec![ALL], |windows| windows.ranges().collect()) {
            if !self.disk(keys, &heard, evict)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_wanted(&self, key: u64) -> bool {
        self.sample.is_none_or(|windows| windows.contains(key))
    }

    fn hear(&mut self, key: u64, row: RowRef<'_>) {
        self.seen += 1;
        self.judge.hear(key, row);
    }

    /// Hears a table that is all in memory.
    fn memory(&mut self, evict: Evict<'_>) -> bool {
        let mut next = 0;
        loop {
            {
                let set = self.rows.read();
                let Some(table) = set.table(self.number) else { return false };
                let end = table.slots().min(next + self.slice);
                for number in next..end {
                    if let Some((key, row)) = table.row_at(number)
                        && !row.is_tombstone()
                        && self.is_wanted(key)
                    {
                        self.hear(key, row);
                    }
                }
                if end == table.slots() {
                    return true;
                }
                next = end;
            }
            if !self.end_slice(evict) {
                return false;
            }
        }
    }

    /// Hears the records that the store does not have as they are, and returns their keys in order.
    fn unflushed(&mut self, evict: Evict<'_>) -> Option<Vec<u64>> {
        let mut slots = self.rows.read().table(self.number)?.unflushed();
        let (mut keys, mut next) = (Vec::new(), Some(0));
        while let Some(first) = next {
            let (some, later) = slots.take_some(first, self.slice as usize);
            let set = self.rows.read();
            let table = set.table(self.number)?;
            keys.extend(
                some.iter()
                    .filter_map(|slot| Some(table.row_at(*slot)?.0))
                    .filter(|key| self.is_wanted(*key)),
            );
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
                        self.hear(keys[at], row);
                    }
                    keys[heard] = keys[at];
                    heard += 1;
                }
            }
            if !self.end_slice(evict) {
                return None;
            }
        }
        keys.truncate(heard);
        Some(keys)
    }

    /// Hears the records in the store, except for these keys.
    fn disk(
        &mut self,
        range: RangeInclusive<u64>,
        heard: &[u64],
        evict: Evict<'_>,
    ) -> Result<bool, ShardError> {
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
            if self.end_slice(evict) {
                return ControlFlow::Continue(());
            }
            stopped = true;
            ControlFlow::Break(())
        };
        let scanned = rows
            .store()
            .scan_range((number, *range.start(), *range.end()), || (), found)
            .map_err(|source| rows.store_error(source));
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
                    Some(row) => self.hear(key, row),
                    None => self.hear(key, RowRef::from_parts(header, floats, self.shape)),
                }
            }
        }
        keys.clear();
        fetched.clear();
    }

    /// Evicts a batch if one is full, and keeps to the rate. Returns whether to continue.
    fn end_slice(&mut self, evict: Evict<'_>) -> bool {
        fail::fail_point!("eviction::between_slices");
        if self.sample.is_some() {
            self.judge.forget_going();
        }
        // The next slice might not fit into the same entry.
        let is_full =
            self.judge.pending() + self.slice as usize > scaled("eviction::batch_rows", EVICTED_ROWS_MAX);
        let batch = if is_full { self.judge.take(self.live_rows()) } else { Vec::new() };
        self.evicted += batch.len() as u64;
        metrics::counter!(metric::EVICTION_SCANNED_ROWS_TOTAL).increment(self.seen - self.reported);
        self.reported = self.seen;
        let goes_on = evict(batch);
        let due = Duration::from_secs(self.seen) / ROWS_PER_SECOND;
        std::thread::sleep(due.saturating_sub(self.begun.elapsed()));
        goes_on
    }
}
