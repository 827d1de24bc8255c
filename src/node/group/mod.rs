//! Proposals and reads in Raft groups, wherever their leaders are.

mod attempt;
mod boot_clock;
mod cluster_version;
mod leader_call;
mod limits;
mod proposer;
mod read_index;

pub use attempt::{as_attempt, in_attempt, with_attempt};
pub use cluster_version::VersionGate;
pub use leader_call::call_leader;
pub use limits::{ADDRESS_BYTES_MAX, expect_job_room, expect_short, expect_short_name};
pub use proposer::Proposer;
pub use proposer::accepted;
pub use read_index::{Freshness, ReadIndex};
