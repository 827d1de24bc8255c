//! Replaying one shard of a checkpoint: its rows and shard metadata are put into a store of their own, the archived entries behind the cut are
//! applied by the very code that applied them in the group, and what comes out is cut as any replica is.
//!
//! `revive` (a replica as of the cut) -> `replay` (entries, until [`Stop`] says so) -> `crate::checkpoint::write_part`.
//!
//! Invariants:
//! - rows come with their versions and sessions with their numbers: an entry that repeats what came before the cut changes nothing, as
//!   it did then;
//! - what comes out is the group's state as of one entry: nothing is left out in between;
//! - rows take as much memory as the options' budget says, however many there are: the rest is in the store, like any replica's.
//!
//! Not here: archives (`evershard_checkpoint::archive`), which point is meant, who replays which shard (`crate::cluster`).

mod error;
mod revive;
mod run;
mod stop;

pub use error::ReplayError;
pub use revive::{Revived, revive};
pub use run::entry_at;
pub use run::{Reached, replay};
pub use stop::Stop;
