//! Known bugs of other systems, and of earlier openrafts, as scenarios of ours: each test is named after what must hold, and says
//! which bug it stands for and what is seen when it is there.
//!
//! All but one run in simulated time: a script steers the nodes into the moment that the bug needs, a few seeds draw the delays that
//! it leaves open, and the test fails when most of them miss the moment. Whatever else a bug breaks, the oracle of all simulations
//! sees: an entry that differs, an acknowledged one that is gone, a read that is too old.
//!
//! Not here: those that other tests have already (the table in docs/internals/testing.md names them all).

mod frames;
mod leaders;
mod members;
mod quorums;
mod script;
mod snapshots;
mod stale_messages;
