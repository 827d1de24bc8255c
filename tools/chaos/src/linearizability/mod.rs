//! The linearizability checker of `run` and `explore`.
//!
//! A history is linearizable if each operation can be given one moment between its call and its answer, such that every read
//! returns the latest value. Rows are checked one by one, because linearizability is local (Herlihy and Wing,
//! "Linearizability: A Correctness Condition for Concurrent Objects", ACM TOPLAS 12(3), 1990).
//!
//! [`pieces`] cuts a history where no call is in flight. [`Register`] checks one piece after the other. `search` finds the states
//! that a piece can end in, and `excerpt` explains why there is none.
//!
//! Invariant: a search that is aborted gives [`Flaw::Unknown`], never success.

mod excerpt;
mod operation;
mod register;
mod search;
#[cfg(test)]
mod tests;

pub(crate) use operation::{Effect, MISSING, Operation};
pub(crate) use register::{Flaw, Register, check, pieces};
