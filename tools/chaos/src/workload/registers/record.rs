//! What clients do with the registers, written down as they do it, until somebody judges it.
//!
//! Invariants:
//! - a call is noted before anything is sent, an answer after it came: what was done was done in between;
//! - what is taken out was over before anything that stays had begun;
//! - it stays small: a register that many operations were done to while somebody was always under way takes no more calls until nobody is.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use crate::linearizability::{Effect, Operation};

/// Of one register. Usually nobody is under way many times a second.
const OPERATIONS_MAX: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Assign,
    /// Answered by a leader that trusts its lease.
    ReadByLease,
    /// Answered by a leader that a quorum has confirmed since.
    ReadByQuorum,
    /// The client had a copy, and a leader that trusts its lease sent what was newer, if anything.
    ReadByVersion,
}

/// Of all registers.
#[derive(Debug)]
pub(super) struct Record {
    since: Instant,
    /// The last value that was given out.
    value: AtomicU64,
    registers: Vec<Mutex<Notes>>,
}

/// Of one register.
#[derive(Debug, Default)]
struct Notes {
    under_way: usize,
    operations: Vec<Operation>,
    /// So many of them were there when nobody was under way.
    over: usize,
}

impl Record {
    pub(super) fn new(registers: usize) -> Self {
        let registers = std::iter::repeat_with(Mutex::default).take(registers).collect();
        Record { since: Instant::now(), value: AtomicU64::new(0), registers }
    }

    pub(super) fn registers(&self) -> usize {
        self.registers.len()
    }

    /// A call begins, unless the register has to be left alone for a moment.
    pub(super) fn call(&self, register: usize, client: u64, action: Action) -> Option<Call<'_>> {
        let notes = &self.registers[register];
        let mut noted = notes.lock();
        if noted.operations.len() >= OPERATIONS_MAX {
            return None;
        }
        noted.under_way += 1;
        let (effect, how) = match action {
            Action::Assign => (Effect::Write(self.value.fetch_add(1, Ordering::Relaxed) + 1), ""),
            Action::ReadByLease => (Effect::Read(0), "leader"),
            Action::ReadByQuorum => (Effect::Read(0), "linearizable"),
            Action::ReadByVersion => (Effect::Read(0), "if newer"),
        };
        // Under the lock: what was over before is not called over after this.
        let called = self.since.elapsed();
        let operation = Operation { client: Some(client), how, effect, called, answered: None };
        Some(Call { since: self.since, notes, operation })
    }

    /// By register, what was done until nobody was under way, as far as it was not taken before.
    pub(super) fn take(&self) -> Vec<Vec<Operation>> {
        let take = |notes: &Mutex<Notes>| -> Vec<Operation> {
            let mut notes = notes.lock();
            let over = std::mem::take(&mut notes.over);
            notes.operations.drain(..over).collect()
        };
        self.registers.iter().map(take).collect()
    }
}

/// A call that is under way. When it is dropped without an answer, nobody knows what became of it.
#[derive(Debug)]
pub(super) struct Call<'a> {
    since: Instant,
    notes: &'a Mutex<Notes>,
    operation: Operation,
}

impl Call<'_> {
    /// What to assign.
    pub(super) fn value(&self) -> u64 {
        self.operation.effect.value()
    }

    /// `value` was assigned or read.
    pub(super) fn answer(mut self, value: u64) {
        if let Effect::Read(read) = &mut self.operation.effect {
            *read = value;
        }
        self.operation.answered = Some(self.since.elapsed());
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut notes = self.notes.lock();
        notes.under_way -= 1;
        // A read without an answer says nothing.
        if self.operation.answered.is_some() || !self.operation.effect.is_read() {
            notes.operations.push(self.operation);
        }
        if notes.under_way == 0 {
            notes.over = notes.operations.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_taken_was_over_before_the_rest_began() {
        let record = Record::new(2);
        let assignment = record.call(1, 7, Action::Assign).unwrap();
        let read = record.call(1, 8, Action::ReadByLease).unwrap();
        let value = assignment.value();
        assignment.answer(value);
        assert!(record.take().concat().is_empty(), "the read may have been before or after it");
        read.answer(value);
        let late = record.call(1, 7, Action::Assign).unwrap();
        let taken = record.take();
        assert_eq!((taken[0].len(), taken[1].len()), (0, 2));
        assert!(taken[1].iter().all(|operation| operation.answered <= Some(late.operation.called)));
        assert!(record.take().concat().is_empty());
    }

    #[test]
    fn without_an_answer_an_assignment_stays_open_and_a_read_is_forgotten() {
        let record = Record::new(1);
        drop(record.call(0, 1, Action::ReadByQuorum));
        drop(record.call(0, 2, Action::Assign));
        let taken = record.take().concat();
        assert_eq!(taken.len(), 1);
        assert!(taken[0].effect == Effect::Write(1) && taken[0].answered.is_none());
    }

    #[test]
    fn a_register_that_is_never_quiet_takes_no_more_calls_until_it_is() {
        let record = Record::new(2);
        let long = record.call(0, 1, Action::Assign).unwrap();
        for _ in 0..OPERATIONS_MAX {
            record.call(0, 2, Action::ReadByLease).unwrap().answer(0);
        }
        assert!(record.call(0, 2, Action::ReadByLease).is_none());
        assert!(record.call(1, 2, Action::ReadByLease).is_some(), "others are not concerned");
        drop(long);
        assert_eq!(record.take()[0].len(), OPERATIONS_MAX + 1);
        assert!(record.call(0, 2, Action::ReadByLease).is_some());
    }
}
