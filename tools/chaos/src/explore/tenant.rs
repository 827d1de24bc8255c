//! The model of the other namespaces. Nothing orders their operations: each call is recorded, and the rows are checked for
//! linearizability at the end.
//!
//! A tenant has the table [`ITEMS`], which is also created, dropped and restored alone, and a BSP job with its table
//! [`COUNTS`]. Both names are used by the default namespace too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use evershard::{Client, Table};

use super::model::{NEVER, Time, Window};
use super::order::RowChecks;
use crate::linearizability::{Effect, MISSING, Operation};

pub(super) const ITEMS: &str = "plain";
/// Of the table and the job.
pub(super) const COUNTS: &str = "job-bsp-cursors";
pub(super) const TENANTS: u32 = 6;

/// What is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Row {
    Item(u64),
    /// Row 0 of [`COUNTS`], to which each step adds 1.
    Clock,
}

pub(super) const ITEM_ROWS: [Row; 2] = [Row::Item(0), Row::Item(1)];

/// What can excuse the error of another call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Restore,
    Drop,
    Join,
    Quota,
    Tune,
}

/// A checkpoint that was exported.
#[derive(Debug, Clone)]
pub(super) struct Checkpoint {
    pub(super) tenant: u32,
    pub(super) name: String,
    pub(super) values: BTreeMap<Row, u64>,
}

#[derive(Debug, Default)]
pub(super) struct Tenant {
    pub(super) number: u32,
    pub(super) namespace: String,
    /// Set once the tables and the job were created.
    pub(super) client: RefCell<Option<Client>>,
    /// A handle of [`ITEMS`] that has only read, and one that has written, each from the first time.
    pub(super) old_handles: RefCell<[Option<Table>; 2]>,
    /// The tenants whose rows it may have, by forks.
    pub(super) ancestors: RefCell<BTreeSet<u32>>,
    /// Other tenants' files in its directory.
    pub(super) copied: RefCell<BTreeSet<PathBuf>>,
    pub(super) has_schedule: Cell<bool>,
    /// `None` for a call that was refused.
    calls: RefCell<Vec<Option<(Row, Operation)>>>,
    activities: RefCell<Vec<(Activity, Window)>>,
}

impl Tenant {
    /// Records calls whose outcome is unknown until [`Tenant::answer`] gets their numbers.
    pub(super) fn call(&self, how: &'static str, effects: &[(Row, Effect)], now: Time) -> Vec<usize> {
        let mut calls = self.calls.borrow_mut();
        let (first, call) =
            (calls.len(), |effect| Operation { client: None, how, effect, called: now, answered: None });
        calls.extend(effects.iter().map(|&(row, effect)| Some((row, call(effect)))));
        (first..calls.len()).collect()
    }

    pub(super) fn answer(&self, numbers: &[usize], took_effect: bool, now: Time) {
        for number in numbers {
            match &mut self.calls.borrow_mut()[*number] {
                Some((_, call)) if took_effect => call.answered = Some(now),
                refused => *refused = None,
            }
        }
    }

    pub(super) fn read(&self, how: &'static str, row: Row, value: u64, window: Window) {
        self.answer(&self.call(how, &[(row, Effect::Read(value))], window.from), true, window.to);
    }

    /// It lasts until [`Tenant::end`] gets its number.
    pub(super) fn begin(&self, activity: Activity, now: Time) -> usize {
        self.activities.borrow_mut().push((activity, Window { from: now, to: NEVER }));
        self.activities.borrow().len() - 1
    }

    pub(super) fn end(&self, number: usize, now: Time) {
        self.activities.borrow_mut()[number].1.to = now;
    }

    /// How many such activities may have been in progress at `time` or later.
    pub(super) fn since(&self, time: Time, kinds: &[Activity]) -> usize {
        self.activities
            .borrow()
            .iter()
            .filter(|(kind, window)| kinds.contains(kind) && window.to >= time)
            .count()
    }

    pub(super) fn check(&self, checks: &mut RowChecks) -> Result<(), String> {
        let calls = self.calls.borrow();
        ITEM_ROWS.into_iter().chain([Row::Clock]).try_for_each(|row| {
            let history = calls.iter().flatten().filter(|call| call.0 == row).map(|call| call.1).collect();
            checks.check(format_args!("{row:?} of {}", self.namespace), MISSING, history)
        })
    }
}

/// Those that were used since the last unsafe recovery.
#[derive(Debug, Default)]
pub(super) struct Tenants {
    pub(super) used: BTreeMap<u32, Rc<Tenant>>,
    pub(super) checkpoints: Vec<Checkpoint>,
    generation: u32,
    last_value: u64,
}

impl Tenants {
    pub(super) fn get(&mut self, pick: u32) -> Rc<Tenant> {
        let number = pick % TENANTS;
        let namespace = format!("team-{}-{number}", self.generation);
        let new =
            || Tenant { number, namespace, ancestors: RefCell::new([number].into()), ..Tenant::default() };
        Rc::clone(self.used.entry(number).or_insert_with(|| Rc::new(new())))
    }

    /// One that no tenant has written.
    pub(super) fn new_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// Starts over under other names.
    pub(super) fn retire(&mut self) {
        *self = Tenants { generation: self.generation + 1, ..Tenants::default() };
    }
}
