//! The reference model: which tables can exist at each time, and what they can hold. No I/O.
//!
//! An operation is recorded when it begins and again when it is acknowledged. A read, a checkpoint or a replay is
//! then checked against everything that was possible during its window. A push is not atomic across shards, so each
//! row is checked by itself.

mod family;
mod rows;
mod samples;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde::{Deserialize, Serialize};

pub(super) use family::{BLOCK, BLOCKS, Family, decode, encode};
pub(super) use rows::{Change, Rows};
pub(super) use samples::Samples;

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

#[derive(Debug, Default)]
pub(super) struct Model {
    tables: BTreeMap<String, Vec<Incarnation>>,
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
        all.extend(contents.map(|contents| Incarnation { contents, created, dropped }));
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
    pub(super) fn may_lose(&self, since: Time) {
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
