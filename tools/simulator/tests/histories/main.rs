//! Histories of whole clusters in simulated time. They need the workspace's other binaries and `evershard/failpoints`.

mod aged;
mod beyond_memory;
mod checks;
mod crashes;
mod operator;
mod partial_failures;
mod resident;
mod seeds;
mod support;
mod transcripts;
mod unattended;
