//! What the table of a job on resident rows can hold.
//!
//! A step adds 1 to some rows, which follow from its clock alone. Another client's write adds [`FOREIGN`]. So a row's number
//! tells how many of each it has had, and a commit that overwrites another client's write shows.

use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::key::mix64;

use super::{NEVER, Seen, Time, Window};

/// More than the steps that train one row. With fewer than as many writes, every number is exact in `f32`.
pub(crate) const FOREIGN: f32 = 4096.0;

/// A change from before the table was restored.
const PAST: Window = Window { from: Time::ZERO, to: Time::ZERO };

#[derive(Debug, Clone)]
pub(crate) struct Spans {
    /// Its ids are below this.
    rows: u64,
    /// When each commit was applied, by the clock after it. `to` is `NEVER` until a worker has heard of it.
    commits: BTreeMap<u64, Window>,
    /// The ids of each write of another client, and when it was applied. `to` is `NEVER` unless it was acknowledged.
    writes: Vec<(BTreeSet<u64>, Window)>,
}

fn is_trained(id: u64, step: u64) -> bool {
    mix64(step << 32 | id).is_multiple_of(4)
}

/// How many of the steps before `clock` trained a row.
fn steps_of(id: u64, clock: u64) -> f32 {
    (0..clock).filter(|step| is_trained(id, *step)).count() as f32
}

impl Spans {
    pub(crate) fn new(rows: u64) -> Self {
        Spans { rows, commits: [(0, PAST)].into(), writes: Vec::new() }
    }

    /// The rows that a step trains, ascending.
    pub(crate) fn ids_of(&self, step: u64) -> Vec<u64> {
        (0..self.rows).filter(|id| is_trained(*id, step)).collect()
    }

    /// `clock` is the job's after the commit.
    pub(crate) fn begin_commit(&mut self, clock: u64, now: Time) {
        self.commits.entry(clock).or_insert(Window { from: now, to: NEVER });
    }

    /// Records that the job is known to be at `clock`, unless no commit can have left it there.
    pub(crate) fn reach(&mut self, clock: u64, window: Window) -> Result<(), String> {
        let possible = self.clocks(window);
        let Some(commit) = self.commits.get_mut(&clock).filter(|_| possible.contains(&clock)) else {
            return Err(format!("the job is at step {clock}, expected one of {possible:?}"));
        };
        commit.to = commit.to.min(window.to);
        Ok(())
    }

    /// Returns a number for [`Spans::end_write`].
    pub(crate) fn begin_write(&mut self, ids: &[u64], now: Time) -> usize {
        self.writes.push((ids.iter().copied().collect(), Window { from: now, to: NEVER }));
        self.writes.len() - 1
    }

    pub(crate) fn end_write(&mut self, number: usize, now: Time) {
        self.writes[number].1.to = now;
    }

    /// The clocks that the job can have had during `window`.
    fn clocks(&self, window: Window) -> Vec<u64> {
        let known = self.commits.iter().rfind(|(_, commit)| commit.to <= window.from);
        let later = self.commits.range(known.map_or(0, |(clock, _)| *clock)..);
        later.filter(|(_, commit)| commit.from <= window.to).map(|(clock, _)| *clock).collect()
    }

    /// Checks that a row has the steps before one of `clocks`, and the writes that were possible during `window`.
    pub(crate) fn check_row(
        &self,
        id: u64,
        number: f32,
        clocks: &[u64],
        window: Window,
    ) -> Result<(), String> {
        let (steps, writes) = (number % FOREIGN, (number / FOREIGN).floor());
        if !clocks.iter().any(|clock| steps_of(id, *clock) == steps) {
            let expected = Vec::from_iter(clocks.iter().map(|clock| steps_of(id, *clock)));
            return Err(format!("row {id} has {steps} steps, expected {expected:?} at clock {clocks:?}"));
        }
        let own = || self.writes.iter().filter(|(ids, _)| ids.contains(&id));
        let least = own().filter(|(_, write)| write.to <= window.from).count() as f32;
        let most = own().filter(|(_, write)| write.from <= window.to).count() as f32;
        if !(least..=most).contains(&writes) {
            return Err(format!("row {id} has {writes} writes of other clients, expected {least} to {most}"));
        }
        Ok(())
    }

    /// Checks the rows seen during `window`, which must all be at `clock` if that is given. Returns that state.
    pub(crate) fn resolve(&self, window: Window, clock: Option<u64>, seen: &Seen) -> Result<Spans, String> {
        let clocks = clock.map_or_else(|| self.clocks(window), |clock| vec![clock]);
        let ids = BTreeSet::from_iter((0..self.rows).chain(seen.keys().copied()));
        let check =
            |id: &u64| self.check_row(*id, seen.get(id).copied().unwrap_or(0.0), &clocks, window).err();
        super::complain(&Vec::from_iter(ids.iter().filter_map(check)), ids.len())?;
        let written = |times: u16| {
            let rows = seen.iter().filter(|(_, number)| **number >= f32::from(times) * FOREIGN);
            Some(BTreeSet::from_iter(rows.map(|(id, _)| *id))).filter(|ids| !ids.is_empty())
        };
        Ok(Spans {
            rows: self.rows,
            commits: clocks.into_iter().map(|clock| (clock, Window { to: NEVER, ..PAST })).collect(),
            writes: (1..).map_while(written).map(|ids| (ids, PAST)).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: u64 = 16;

    fn at(seconds: u64) -> Window {
        Window { from: Time::from_secs(seconds), to: Time::from_secs(seconds) }
    }

    fn table(clock: u64, writes: f32) -> Seen {
        (0..ROWS).map(|id| (id, steps_of(id, clock) + writes * FOREIGN)).collect()
    }

    #[test]
    fn a_table_has_whole_spans_and_every_acknowledged_write() {
        let mut spans = Spans::new(ROWS);
        spans.begin_commit(8, at(1).to);
        assert!(spans.reach(7, at(2)).is_err());
        spans.reach(8, at(2)).unwrap();
        let write = spans.begin_write(&Vec::from_iter(0..ROWS), at(3).to);
        spans.end_write(write, at(4).to);
        spans.begin_commit(16, at(5).to);
        let allows = |spans: &Spans, clock, writes| spans.resolve(at(6), None, &table(clock, writes)).is_ok();
        for spans in [&spans, &spans.resolve(at(6), None, &table(8, 1.0)).unwrap()] {
            assert!(allows(spans, 8, 1.0) && allows(spans, 16, 1.0));
            for (clock, writes) in [(0, 1.0), (12, 1.0), (8, 0.0), (8, 2.0)] {
                assert!(!allows(spans, clock, writes), "{clock} steps and {writes} writes");
            }
        }
        assert!(spans.resolve(at(6), Some(16), &table(8, 1.0)).is_err());
        assert!(spans.reach(0, at(6)).is_err());
    }
}
