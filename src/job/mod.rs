//! Jobs, workers and sessions on the meta leader.

mod coordinator;
mod holds;
mod relay;
mod sessions;
mod step_driver;
mod steps;

pub use coordinator::JobCoordinator;
pub(crate) use holds::places;
pub use holds::{HoldWaiter, Holds};
pub use relay::StepRelay;
pub use sessions::Sessions;
pub use step_driver::StepDriver;
pub use steps::{StepCoordinator, forget_steps};
