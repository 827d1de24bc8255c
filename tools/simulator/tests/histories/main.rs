//! Histories of whole clusters in simulated time. They need the workspace's other binaries and `evershard/failpoints`.

mod checks;
mod crashes;
mod partial_failures;
mod seeds;
mod support;
mod transcripts;
