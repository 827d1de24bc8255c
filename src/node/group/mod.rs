//! Proposals and reads in Raft groups, wherever their leaders are.

mod boot_clock;
mod cluster_version;
mod limits;
mod proposer;
mod read_index;

pub use boot_clock::Moment;
pub use cluster_version::VersionGate;
pub(crate) use limits::{ADDRESS_BYTES_MAX, expect_short, expect_short_name};
pub use proposer::Proposer;
pub(crate) use proposer::accepted;
pub use read_index::{Freshness, ReadIndex};
