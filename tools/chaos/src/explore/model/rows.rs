//! What each row of a table can be, and when.
//!
//! A row has candidates, each possible during a span of time. A write adds the successors of the open candidates
//! when it begins, and closes their predecessors when it is acknowledged. Eviction is asynchronous, so a candidate
//! also records from when it may be absent. Writes to one table must not overlap each other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use evershard::Eviction;
use evershard_proto::key::key_of;
use serde::{Deserialize, Serialize};

use super::family::{ADMIT_AT, Family, MOMENTUM};
use super::{KeyRange, NEVER, Seen, Time, Window};

/// A row's update count continues at 2^31 after this.
const UPDATES_MAX: u64 = u32::MAX as u64;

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
    /// How many updates it has had. Only aged rows count them.
    updates: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    row: Option<Row>,
    /// The write that produced it.
    write: u64,
    from: Time,
    until: Time,
    evictable_from: Time,
    /// When its write began. It is negative for a row that is older than its restored table.
    written_ms: i64,
}

impl Candidate {
    const ABSENT: Self = Candidate {
        row: None,
        write: 0,
        from: Time::ZERO,
        until: NEVER,
        evictable_from: NEVER,
        written_ms: 0,
    };

    fn value(&self) -> Option<f32> {
        self.row.filter(|row| row.is_admitted).map(|row| row.value)
    }

    fn is_open(&self) -> bool {
        self.until == NEVER
    }

    /// Lets a rule that is in force from `now` evict it, in a table at `step`. [`Rows::apply_cap`] does so for `max_rows`.
    fn submit_to(&mut self, rule: Eviction, step: u64, now: Time) {
        let Some(row) = self.row else { return };
        let is_stale = rule.steps_to_live > 0 && row.step + rule.steps_to_live < step;
        let due = if is_stale || row.value.abs() < rule.min_l2 || rule.half_life_steps > 0 {
            now
        } else if rule.expire_seconds > 0 {
            Time::from_millis((1000 * rule.expire_seconds).saturating_add_signed(self.written_ms)).max(now)
        } else {
            NEVER
        };
        self.evictable_from = self.evictable_from.min(due);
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
    /// The strictest eviction rule that may be in force.
    rule: Eviction,
    /// The strictest one that it ever had, once it was changed. A restore or a recovery may bring back any of them.
    strictest: Option<Eviction>,
}

impl Rows {
    pub(crate) fn new(family: Family) -> Self {
        let rule = family.eviction().unwrap_or_default();
        Rows { family, rows: BTreeMap::new(), writes: 0, is_transplanted: false, rule, strictest: None }
    }

    /// Every id that was ever written.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.rows.keys().copied().collect()
    }

    /// Records that the rows were given these update counts, by id.
    pub(crate) fn set_updates(&mut self, count: impl Fn(u64) -> u32) {
        for (id, candidates) in &mut self.rows {
            for row in candidates.iter_mut().filter_map(|candidate| candidate.row.as_mut()) {
                row.updates = Some(count(*id).into());
            }
        }
    }

    /// Checks the update counts of a resolved state, by id. They `may_stall` at the limit until cluster version 10.
    pub(crate) fn check_updates(&self, counts: &BTreeMap<u64, u64>) -> Result<(), String> {
        let stands_for = |count: u64, updates: u64| {
            count == if updates > UPDATES_MAX { updates - (1 << 31) } else { updates }
        };
        let wrong = self.rows.iter().filter_map(|(id, candidates)| {
            let possible: Vec<u64> = candidates.iter().map(|one| one.row?.updates).collect::<Option<_>>()?;
            let found = counts.get(id);
            let fits = found.is_some_and(|count| possible.iter().any(|updates| stands_for(*count, *updates)));
            (!fits).then(|| format!("row {id} has the count {found:?} after one of {possible:?} updates"))
        });
        super::complain(&Vec::from_iter(wrong), self.rows.len())
    }

    /// Records that a write with this clock begins. A restored table can be ahead of it.
    pub(super) fn begin_at(&mut self, clock: u64, change: Change, ids: &[u64], number: f32, now: Time) {
        self.writes = clock.max(self.writes + 1);
        let (family, write, rule) = (self.family, self.writes, self.rule);
        for id in if change == Change::Clear { self.ids() } else { ids.to_vec() } {
            let candidates = self.rows.entry(id).or_insert_with(|| vec![Candidate::ABSENT]);
            let open = candidates.iter().filter(|candidate| candidate.is_open());
            let starts = open.flat_map(|old| [(old.row, now), (None, old.evictable_from.max(now))]);
            let mut successors: Vec<Candidate> = Vec::new();
            for (start, from) in starts.filter(|(_, from)| *from != NEVER) {
                let row = apply(family, start, change, number, write);
                let mut successor =
                    Candidate { row, write, from, written_ms: millis(now), ..Candidate::ABSENT };
                successor.submit_to(rule, write, now);
                match successors.iter_mut().find(|known| known.row == row) {
                    Some(known) => known.from = known.from.min(from),
                    None => successors.push(successor),
                }
            }
            candidates.extend(successors);
        }
        if family == Family::StepsToLive {
            self.enforce(rule, now);
        }
    }

    /// Records that `rule` may be in force from `now`, as may the earlier ones.
    fn enforce(&mut self, rule: Eviction, now: Time) {
        self.rule = stricter(self.rule, rule);
        for candidate in self.rows.values_mut().flatten().filter(|candidate| candidate.is_open()) {
            candidate.submit_to(self.rule, self.writes, now);
        }
    }

    /// Records that a change of the eviction rule begins. It must not overlap a write.
    pub(crate) fn begin_rule(&mut self, rule: Eviction, now: Time) {
        self.strictest = Some(stricter(self.strictest.unwrap_or(self.rule), rule));
        self.enforce(rule, now);
    }

    /// Records a read that began after the change was acknowledged. Only the new rule may evict the rows that it found.
    pub(crate) fn end_rule(&mut self, rule: Eviction, read: Window, seen: &Seen) {
        for (id, candidates) in &mut self.rows {
            let (found, mut kept) = (seen.get(id).copied(), Vec::new());
            for old in candidates.iter_mut().filter(|candidate| candidate.is_open()) {
                if found.is_some() && old.value() == found {
                    kept.push(Candidate { from: read.from, evictable_from: NEVER, ..*old });
                }
                // Sizes and exports include a row that reads as expired until a scan deletes it.
                if self.family != Family::StepsToLive || found.is_some() || old.value().is_none() {
                    old.until = read.to;
                }
            }
            kept.extend(found.is_none().then_some(Candidate { from: read.from, ..Candidate::ABSENT }));
            candidates.extend(kept);
        }
        self.rule = rule;
        self.enforce(rule, read.from);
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
                    if rivals.count() >= share(self.rule, range) {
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
        if let Some(rule) = self.strictest {
            self.enforce(rule, since);
        }
    }

    /// How many rows a count during `window` can find.
    pub(crate) fn sizes(&self, window: Window) -> RangeInclusive<u64> {
        let (mut least, mut most) = (0, 0);
        for possible in self.rows.keys().map(|id| self.possible(*id, window)) {
            least += u64::from(possible.iter().all(|candidate| candidate.value().is_some()));
            most += u64::from(possible.iter().any(|candidate| candidate.value().is_some()));
        }
        least..=most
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
            let written_ms = candidate.written_ms - millis(window.to) - 1;
            possible.push(Candidate { row: candidate.row, evictable_from, written_ms, ..Candidate::ABSENT });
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
        self.strictest = self.strictest.into_iter().chain(other.strictest).reduce(stricter);
    }

    /// Continues a resolved state at `now`. The time in between does not age its rows.
    pub(super) fn resume(&mut self, now: Time) {
        for candidate in self.rows.values_mut().flatten() {
            candidate.evictable_from = candidate.evictable_from.saturating_add(now);
            candidate.written_ms += millis(now);
        }
        if let Some(rule) = self.strictest {
            self.enforce(rule, now);
        }
    }

    /// Names a row that `rule` has yet to remove, given that nothing was written after `since`.
    pub(crate) fn overdue(
        &self,
        seen: &Seen,
        (table, rule): (u32, Eviction),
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
                Family::MaxRows | Family::Decay => ids.len() > share(rule, range),
                Family::StepsToLive => {
                    !self.is_transplanted && steps(**id).all(|step| step + rule.steps_to_live < shard_step)
                }
                Family::MinL2 => seen[*id].abs() < rule.min_l2,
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

fn millis(time: Time) -> i64 {
    time.as_millis() as i64
}

/// Evicts whatever either of two rules of one family does.
fn stricter(one: Eviction, other: Eviction) -> Eviction {
    Eviction {
        max_rows: one.max_rows.min(other.max_rows),
        expire_seconds: one.expire_seconds.min(other.expire_seconds),
        steps_to_live: one.steps_to_live.min(other.steps_to_live),
        min_l2: one.min_l2.max(other.min_l2),
        ..one
    }
}

/// A shard's part of `max_rows`.
fn share(rule: Eviction, range: &KeyRange) -> usize {
    (u128::from(rule.max_rows) * (u128::from(range.1 - range.0) + 1)).div_ceil(1 << 64) as usize
}

fn apply(family: Family, row: Option<Row>, change: Change, number: f32, step: u64) -> Option<Row> {
    let mut row = Row { step, ..row.unwrap_or_default() };
    row.occurrences += 1;
    let is_update = change == Change::Push || (change == Change::Add && family == Family::Half);
    row.updates = row.updates.map(|count| count + u64::from(is_update));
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
