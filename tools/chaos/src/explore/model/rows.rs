//! What each row of a table can be, and when.
//!
//! A row has candidates, each possible during a span of time. A write adds the successors of the open candidates
//! when it begins, and closes their predecessors when it is acknowledged. Eviction is asynchronous, so a candidate
//! also records from when it may be absent. Writes to one table must not overlap each other.

use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::key::key_of;
use serde::{Deserialize, Serialize};

use super::family::{ADMIT_AT, EXPIRE_SECONDS, Family, MAX_ROWS, MIN_L2, MOMENTUM, STEPS_TO_LIVE};
use super::{KeyRange, NEVER, Seen, Time, Window};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    Push,
    Assign,
    Add,
    Remove,
    Clear,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Row {
    value: f32,
    velocity: f32,
    is_admitted: bool,
    occurrences: u32,
    /// The number of the last write, which is also its clock.
    step: u64,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    row: Option<Row>,
    /// The write that produced it.
    write: u64,
    from: Time,
    until: Time,
    evictable_from: Time,
}

impl Candidate {
    const ABSENT: Self =
        Candidate { row: None, write: 0, from: Time::ZERO, until: NEVER, evictable_from: NEVER };

    fn value(&self) -> Option<f32> {
        self.row.filter(|row| row.is_admitted).map(|row| row.value)
    }

    fn is_open(&self) -> bool {
        self.until == NEVER
    }

    /// `max_rows` evicts the lowest first.
    fn rank(&self) -> Option<(u32, u64)> {
        self.row.filter(|_| self.is_open()).map(|row| (row.occurrences, row.step))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Rows {
    pub(crate) family: Family,
    rows: BTreeMap<u64, Vec<Candidate>>,
    /// The clock of the last write.
    pub(super) writes: u64,
    /// It was restored into the same shards. Each writer then continues from the table's step, so clocks do not say when a row is due.
    pub(crate) is_transplanted: bool,
}

impl Rows {
    pub(crate) fn new(family: Family) -> Self {
        Rows { family, rows: BTreeMap::new(), writes: 0, is_transplanted: false }
    }

    /// Every id that was ever written.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.rows.keys().copied().collect()
    }

    /// Records that a write with this clock begins. A restored table can be ahead of it.
    pub(super) fn begin_at(&mut self, clock: u64, change: Change, ids: &[u64], number: f32, now: Time) {
        self.writes = clock.max(self.writes + 1);
        let (family, write) = (self.family, self.writes);
        for id in if change == Change::Clear { self.ids() } else { ids.to_vec() } {
            let candidates = self.rows.entry(id).or_insert_with(|| vec![Candidate::ABSENT]);
            let open = candidates.iter().filter(|candidate| candidate.is_open());
            let starts = open.flat_map(|old| [(old.row, now), (None, old.evictable_from.max(now))]);
            let mut successors: Vec<Candidate> = Vec::new();
            for (start, from) in starts.filter(|(_, from)| *from != NEVER) {
                let row = apply(family, start, change, number, write);
                let evictable_from = match (family, row) {
                    (Family::Expiry, Some(_)) => now + Time::from_secs(EXPIRE_SECONDS),
                    (Family::MinL2, Some(row)) if row.value.abs() < MIN_L2 => now,
                    (Family::Decay, Some(_)) => now,
                    _ => NEVER,
                };
                match successors.iter_mut().find(|known| known.row == row) {
                    Some(known) => known.from = known.from.min(from),
                    None => successors.push(Candidate { row, write, from, until: NEVER, evictable_from }),
                }
            }
            candidates.extend(successors);
        }
        if family == Family::StepsToLive {
            for candidate in self.rows.values_mut().flatten().filter(|candidate| candidate.is_open()) {
                if candidate.row.is_some_and(|row| row.step + STEPS_TO_LIVE < write) {
                    candidate.evictable_from = candidate.evictable_from.min(now);
                }
            }
        }
    }

    /// Records that the last write was acknowledged. If it `may_be_undone` by the restore that creates this table, the
    /// restored rows stay possible.
    pub(super) fn acknowledge_unless_undone(&mut self, may_be_undone: bool, now: Time) {
        let (first, write) = (u64::from(may_be_undone), self.writes);
        for candidates in
            self.rows.values_mut().filter(|all| all.last().is_some_and(|last| last.write == write))
        {
            // These assumed an expiry that cannot have happened yet.
            candidates.retain(|candidate| candidate.from <= now);
            for old in candidates.iter_mut().filter(|candidate| (first..write).contains(&candidate.write)) {
                old.until = old.until.min(now);
            }
        }
    }

    /// Lets `max_rows` evict each row that enough others may outrank in one of the shards `ranges`.
    pub(crate) fn apply_cap(&mut self, table: u32, ranges: &BTreeSet<KeyRange>, now: Time) {
        for range in ranges.iter().filter(|_| self.family == Family::MaxRows) {
            let mut rows: Vec<_> = self.rows.iter_mut().filter(|(id, _)| holds(range, table, **id)).collect();
            let best: Vec<_> =
                rows.iter().map(|(id, all)| (**id, all.iter().filter_map(Candidate::rank).max())).collect();
            for (id, candidates) in &mut rows {
                for candidate in candidates.iter_mut().filter(|candidate| candidate.rank().is_some()) {
                    let rivals =
                        best.iter().filter(|(other, rank)| other != *id && *rank >= candidate.rank());
                    if rivals.count() >= share(range) {
                        candidate.evictable_from = candidate.evictable_from.min(now);
                    }
                }
            }
        }
    }

    /// Writes acknowledged after `since` may have been lost.
    pub(super) fn may_lose(&mut self, since: Time) {
        for candidate in self.rows.values_mut().flatten().filter(|candidate| candidate.until >= since) {
            candidate.until = NEVER;
        }
    }

    /// Checks the whole table as it was seen during `window`. Returns that state, with the window's end as time zero.
    pub(super) fn resolve(&self, window: Window, seen: &Seen) -> Result<Rows, String> {
        let mut rows = BTreeMap::new();
        let mut wrong = Vec::new();
        for id in self.rows.keys().chain(seen.keys()).copied().collect::<BTreeSet<u64>>() {
            let mut possible = self.possible(id, window);
            let values: Vec<_> = possible.iter().map(Candidate::value).collect();
            let found = seen.get(&id).copied();
            possible.retain(|candidate| self.reads_as(candidate, found));
            if possible.is_empty() {
                wrong.push(format!("row {id} is {found:?}, expected one of {values:?}"));
            }
            rows.insert(id, possible);
        }
        super::complain(&wrong, rows.len())?;
        Ok(Rows { rows, ..*self })
    }

    pub(super) fn allows(&self, id: u64, window: Window, found: Option<f32>) -> bool {
        self.possible(id, window).iter().any(|candidate| self.reads_as(candidate, found))
    }

    fn reads_as(&self, candidate: &Candidate, found: Option<f32>) -> bool {
        // A block that was never written reads as zeros.
        let absent = (self.family == Family::Tensor).then_some(0.0);
        candidate.value().or(absent) == found.or(absent)
    }

    /// Lets `max_rows` evict any row, while the table's number and with it the shards of its rows are unknown.
    pub(super) fn allow_any_eviction(&mut self, now: Time) {
        for candidate in self.rows.values_mut().flatten().filter(|candidate| candidate.rank().is_some()) {
            candidate.evictable_from = candidate.evictable_from.min(now);
        }
    }

    fn possible(&self, id: u64, window: Window) -> Vec<Candidate> {
        let all = self.rows.get(&id).map_or(&[Candidate::ABSENT][..], Vec::as_slice);
        let mut possible = Vec::new();
        let mut may_be_evicted = false;
        for candidate in all.iter().filter(|one| one.from <= window.to && one.until >= window.from) {
            may_be_evicted |= candidate.evictable_from <= window.to.min(candidate.until);
            let evictable_from = match candidate.evictable_from {
                from if from <= window.to => Time::ZERO,
                from if self.family == Family::Expiry && from != NEVER => from - window.to,
                _ => NEVER,
            };
            possible.push(Candidate { row: candidate.row, evictable_from, ..Candidate::ABSENT });
        }
        possible.extend(may_be_evicted.then_some(Candidate::ABSENT));
        possible
    }

    /// Allows what another resolved state allows, too.
    pub(super) fn merge(&mut self, other: &Rows) {
        for id in self.ids().into_iter().chain(other.ids()).collect::<BTreeSet<u64>>() {
            let more = other.rows.get(&id).map_or(&[Candidate::ABSENT][..], Vec::as_slice);
            self.rows.entry(id).or_insert_with(|| vec![Candidate::ABSENT]).extend(more);
        }
        self.writes = self.writes.max(other.writes);
    }

    /// Continues a resolved state at `now`. The time in between does not age its rows.
    pub(super) fn resume(&mut self, now: Time) {
        for candidate in self.rows.values_mut().flatten() {
            candidate.evictable_from = candidate.evictable_from.saturating_add(now);
        }
    }

    /// Names a row that eviction has yet to remove, given that nothing was written after `since`.
    pub(crate) fn overdue(
        &self,
        seen: &Seen,
        table: u32,
        shards: &[KeyRange],
        since: Time,
    ) -> Option<String> {
        let matching = |id: u64| {
            let all = self.rows.get(&id).into_iter().flatten();
            all.filter(move |candidate| candidate.is_open() && candidate.value() == seen.get(&id).copied())
        };
        let steps = |id| matching(id).filter_map(|candidate| Some(candidate.row?.step));
        shards.iter().find_map(|range| {
            let ids: Vec<u64> = seen.keys().copied().filter(|id| holds(range, table, *id)).collect();
            let shard_step = ids.iter().filter_map(|id| steps(*id).min()).max().unwrap_or(0);
            let is_due = |id: &&u64| match self.family {
                Family::MaxRows | Family::Decay => ids.len() > share(range),
                Family::StepsToLive => {
                    !self.is_transplanted && steps(**id).all(|step| step + STEPS_TO_LIVE < shard_step)
                }
                _ => matching(**id).all(|candidate| candidate.evictable_from <= since),
            };
            ids.iter()
                .find(is_due)
                .map(|id| format!("the eviction of row {id}, one of {} in its shard", ids.len()))
        })
    }
}

fn holds(range: &KeyRange, table: u32, id: u64) -> bool {
    (range.0..=range.1).contains(&key_of(table, id))
}

/// A shard's part of `max_rows`.
fn share(range: &KeyRange) -> usize {
    (u128::from(MAX_ROWS) * (u128::from(range.1 - range.0) + 1)).div_ceil(1 << 64) as usize
}

fn apply(family: Family, row: Option<Row>, change: Change, number: f32, step: u64) -> Option<Row> {
    let mut row = Row { step, ..row.unwrap_or_default() };
    row.occurrences += 1;
    row.is_admitted |= change != Change::Push || family != Family::Admission || row.occurrences >= ADMIT_AT;
    match change {
        Change::Remove | Change::Clear => return None,
        Change::Assign => row.value = number,
        Change::Add => row.value += number,
        Change::Push if row.is_admitted => {
            row.velocity = if family == Family::Momentum { MOMENTUM * row.velocity + number } else { number };
            row.value -= row.velocity;
        }
        Change::Push => {}
    }
    Some(row)
}
