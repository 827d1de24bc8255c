//! Proposals and reads in Raft groups, wherever their leaders are.

mod attempt;
mod boot_clock;
mod cluster_version;
mod leader_call;
mod limits;
mod proposer;
mod read_index;

pub(crate) use attempt::{as_attempt, in_attempt, with_attempt};
pub(crate) use cluster_version::VersionGate;
pub(crate) use leader_call::call_leader;
pub(crate) use limits::{ADDRESS_BYTES_MAX, expect_job_room, expect_short, expect_short_name};
pub(crate) use proposer::Proposer;
pub(crate) use proposer::accepted;
pub(crate) use read_index::{Freshness, ReadIndex};
