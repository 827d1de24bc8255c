//! The reference model: which tables can exist at each time, and what they can hold. No I/O.
//!
//! An operation is recorded when it begins and again when it is acknowledged. A read, a checkpoint or a replay is
//! then checked against everything that was possible during its window. A push is not atomic across shards, so each
//! row is checked by itself.

mod family;
mod rows;
mod samples;
mod spans;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde::{Deserialize, Serialize};

pub(super) use family::{BLOCK, BLOCKS, Family, decode, encode};
pub(super) use rows::{Change, Rows};
pub(super) use samples::Samples;
pub(super) use spans::{FOREIGN, Spans};

/// Since the history began.
pub(super) type Time = std::time::Duration;
pub(super) const NEVER: Time = Time::MAX;
/// The first and last key of a shard.
pub(super) type KeyRange = (u64, u64);
/// The rows that exist in a table, decoded.
pub(super) type Seen = BTreeMap<u64, f32>;

/// Something happened at an unknown moment between these times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Window {
    pub(super) from: Time,
    pub(super) to: Time,
}

/// Shared, so that workers from before a restore keep recording into the table that it replaced.
#[derive(Debug, Clone)]
pub(super) enum Contents {
    Rows(Rc<RefCell<Rows>>),
    Samples(Rc<RefCell<Samples>>),
    Spans(Rc<RefCell<Spans>>),
}

impl From<Rows> for Contents {
    fn from(rows: Rows) -> Self {
        Contents::Rows(Rc::new(RefCell::new(rows)))
    }
}

impl From<Samples> for Contents {
    fn from(samples: Samples) -> Self {
        Contents::Samples(Rc::new(RefCell::new(samples)))
    }
}

impl From<Spans> for Contents {
    fn from(spans: Spans) -> Self {
        Contents::Spans(Rc::new(RefCell::new(spans)))
    }
}

impl Contents {
    /// An independent copy of a resolved state, as a restore that begins at `now` creates it.
    pub(super) fn restored(&self, now: Time) -> Contents {
        match self {
            Contents::Rows(rows) => {
                let mut rows = rows.borrow().clone();
                rows.resume(now);
                rows.into()
            }
            Contents::Samples(samples) => samples.borrow().clone().into(),
            Contents::Spans(spans) => spans.borrow().clone().into(),
        }
    }
}

/// One table from its creation to its drop or replacement.
#[derive(Debug)]
struct Incarnation {
    contents: Contents,
    created: Window,
    dropped: Window,
}

impl Incarnation {
    fn changed_since(&self, time: Time) -> bool {
        [self.created, self.dropped].iter().any(|window| window.from != NEVER && window.to >= time)
    }
}

/// A write in progress.
#[derive(Debug)]
struct Write {
    change: Change,
    ids: Vec<u64>,
    number: f32,
    clock: u64,
    from: Time,
    /// The incarnations that it may reach, and whether a restore may yet undo it there.
    reached: Vec<(Rc<RefCell<Rows>>, bool)>,
}

impl Write {
    fn reach(&mut self, table: &Incarnation, now: Time) {
        if let Contents::Rows(rows) = &table.contents {
            let mut reached = rows.borrow_mut();
            let is_uncertain = reached.family == Family::MaxRows && table.changed_since(now);
            if is_uncertain {
                reached.allow_any_eviction(now);
            }
            reached.begin_at(self.clock, self.change, &self.ids, self.number, now);
            if is_uncertain {
                reached.allow_any_eviction(now);
            }
            self.reached.push((Rc::clone(rows), table.created.to == NEVER));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Model {
    tables: BTreeMap<String, Vec<Incarnation>>,
    /// By table.
    writes: BTreeMap<String, Write>,
    /// When each job last trained.
    pub(super) trained: BTreeMap<String, Time>,
    /// Every shard that has existed, or that a requested split can create.
    pub(super) ranges: BTreeSet<KeyRange>,
}

impl Model {
    /// Every name that was ever used.
    pub(super) fn names(&self) -> Vec<String> {
        self.tables.keys().cloned().collect()
    }

    pub(super) fn current(&self, name: &str) -> Option<Contents> {
        let last = self.tables.get(name)?.last().filter(|last| last.dropped.from == NEVER)?;
        Some(last.contents.clone())
    }

    /// A table begins to be created or replaced, or without `contents` to be dropped.
    pub(super) fn begin_change(&mut self, name: &str, contents: Option<Contents>, now: Time) {
        let all = self.tables.entry(name.to_owned()).or_default();
        if let Some(last) = all.last_mut() {
            last.dropped.from = last.dropped.from.min(now);
        }
        let (created, dropped) = (Window { from: now, to: NEVER }, Window { from: NEVER, to: NEVER });
        let Some(new) = contents.map(|contents| Incarnation { contents, created, dropped }) else { return };
        if let Some(write) = self.writes.get_mut(name) {
            write.reach(&new, now);
        }
        all.push(new);
    }

    /// Whether a table was being created, replaced or dropped at `time` or later.
    pub(super) fn changed_since(&self, name: &str, time: Time) -> bool {
        self.tables.get(name).into_iter().flatten().any(|table| table.changed_since(time))
    }

    /// Records that a write begins, and returns the clock to push it with. Writes to one table must not overlap each other.
    pub(super) fn begin_write(
        &mut self,
        name: &str,
        change: Change,
        ids: &[u64],
        number: f32,
        now: Time,
    ) -> u64 {
        let live = || self.tables.get(name).into_iter().flatten().filter(|table| table.dropped.to == NEVER);
        let clock_of = |table: &Incarnation| match &table.contents {
            Contents::Rows(rows) => rows.borrow().writes,
            Contents::Samples(_) | Contents::Spans(_) => 0,
        };
        let clock = 1 + live().map(clock_of).max().unwrap_or(0);
        let mut write = Write { change, ids: ids.to_vec(), number, clock, from: now, reached: Vec::new() };
        live().for_each(|table| write.reach(table, now));
        self.writes.insert(name.to_owned(), write);
        clock
    }

    /// Returns whether the write overlapped a change of its table, and so was allowed to fail.
    pub(super) fn end_write(&mut self, name: &str, is_acknowledged: bool, now: Time) -> bool {
        let Some(write) = self.writes.remove(name) else { return true };
        for (rows, may_be_undone) in write.reached.iter().filter(|_| is_acknowledged) {
            rows.borrow_mut().acknowledge_unless_undone(*may_be_undone, now);
        }
        self.changed_since(name, write.from)
    }

    /// Checks a read that overlapped a change of its table. Each row may be of another incarnation.
    pub(super) fn check_rows_apart(&self, name: &str, window: Window, seen: &Seen) -> Result<(), String> {
        let mut all = Vec::new();
        for table in self.tables.get(name).into_iter().flatten() {
            match &table.contents {
                _ if table.created.from > window.to || table.dropped.to < window.from => {}
                Contents::Rows(rows) => all.push(rows.borrow()),
                Contents::Samples(_) | Contents::Spans(_) => return Ok(()),
            }
        }
        let ids: BTreeSet<u64> = all.iter().flat_map(|rows| rows.ids()).chain(seen.keys().copied()).collect();
        let is_wrong = |id: &&u64| !all.iter().any(|rows| rows.allows(**id, window, seen.get(id).copied()));
        let wrong: Vec<_> =
            ids.iter().filter(is_wrong).map(|id| format!("row {id} is {:?}", seen.get(id))).collect();
        complain(&wrong, ids.len())
    }

    pub(super) fn end_change(&mut self, name: &str, now: Time) {
        for table in self.tables.get_mut(name).into_iter().flatten() {
            for window in [&mut table.created, &mut table.dropped] {
                if window.from != NEVER {
                    window.to = window.to.min(now);
                }
            }
        }
    }

    /// Writes acknowledged after `since` may have been lost.
    pub(super) fn may_lose(&mut self, since: Time) {
        self.writes.clear();
        for name in self.tables.keys() {
            if let Some(Contents::Rows(rows)) = self.current(name) {
                rows.borrow_mut().may_lose(since);
            }
        }
    }

    /// Checks a table, or its absence, as seen during `window`, and returns that state. `step` is set if this is the
    /// table of a BSP job as of that step.
    pub(super) fn resolve(
        &self,
        name: &str,
        window: Window,
        step: Option<u64>,
        seen: Option<&Seen>,
    ) -> Result<Option<Contents>, String> {
        let mut all = self.tables.get(name).into_iter().flatten();
        let Some(seen) = seen else {
            let exists = all.any(|table| table.created.to <= window.from && table.dropped.from >= window.to);
            return if exists { Err("the table is missing".to_owned()) } else { Ok(None) };
        };
        let mut resolved = Err("the table should not exist".to_owned());
        for table in all.filter(|table| table.created.from <= window.to && table.dropped.to >= window.from) {
            let state: Result<Contents, String> = match &table.contents {
                Contents::Rows(rows) => rows.borrow().resolve(window, seen).map(Contents::from),
                Contents::Samples(samples) => {
                    samples.borrow().resolve(window, step, seen).map(Contents::from)
                }
                Contents::Spans(spans) => spans.borrow().resolve(window, step, seen).map(Contents::from),
            };
            resolved = match (resolved, state) {
                // Both fit, and they can differ in state that reads do not show.
                (Ok(Contents::Rows(first)), Ok(Contents::Rows(second))) => {
                    first.borrow_mut().merge(&second.borrow());
                    Ok(Contents::Rows(first))
                }
                (Ok(first), _) => Ok(first),
                (Err(_), state) => state,
            };
        }
        resolved.map(Some)
    }
}

fn complain(wrong: &[String], rows: usize) -> Result<(), String> {
    wrong.first().map_or(Ok(()), |first| Err(format!("{} of {rows} rows are wrong; {first}", wrong.len())))
}
