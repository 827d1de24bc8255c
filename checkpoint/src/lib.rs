//! Checkpoints: rows as of the cut, in sorted runs, in a directory or a bucket. Reading one takes no server and no RocksDB.
//!
//! - [`run`]: a file of rows. [`manifest`]: what a checkpoint is made of. [`target`]: where both lie.
//! - [`archive`]: the log behind the cuts, to replay a checkpoint to a later point.
//! - [`reader`]: the rows of a table, merged over the links of each part. [`merge`] writes several links as one.
//! - [`verify`], [`prune`], [`diff`], `export` and `follow` (a feature): what is done with whole checkpoints.
//! - [`forget`]: rows that no reader may see any more. [`release`]: named checkpoints of one run, and channels that point to them.
//! - [`newest`]: which checkpoint of a target has the newest state.
//! - [`when`]: times, for people.
//!
//! Not here: cutting and scanning (the server), the command line (`evershardctl checkpoint`).

pub mod archive;
pub mod diff;
#[cfg(feature = "export")]
pub mod export;
#[cfg(feature = "export")]
pub mod follow;
pub mod forget;
pub mod hash;
pub mod manifest;
pub mod merge;
pub mod name;
pub mod newest;
pub mod prune;
pub mod reader;
pub mod release;
pub mod run;
pub mod target;
#[cfg(test)]
mod testing;
pub mod verify;
pub mod when;

#[cfg(test)]
evershard_formats::count_allocations!();
