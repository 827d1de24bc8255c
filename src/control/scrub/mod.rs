//! Detects and repairs replicas that differ.

mod coordinator;
mod repair;
mod schedule;

pub use coordinator::ScrubCoordinator;
pub use repair::Repairer;
pub use schedule::ScrubScheduler;
