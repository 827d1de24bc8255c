//! Jobs, workers and sessions on the meta leader.

mod coordinator;
mod decider;
mod holds;
mod relay;
mod sessions;
mod step_driver;
mod step_sweep;
mod steps;

pub use coordinator::JobCoordinator;
pub use decider::StepDecider;
pub(crate) use holds::places;
pub use holds::{HoldWaiter, Holds};
pub use relay::StepRelay;
pub use sessions::Sessions;
pub use step_driver::StepDriver;
pub use step_sweep::StepSweeper;
pub use steps::StepCoordinator;
