//! Jobs, workers and sessions on the meta leader.

mod coordinator;
mod holds;
mod sessions;
mod steps;

pub use coordinator::JobCoordinator;
pub(crate) use holds::places;
pub use holds::{HoldWaiter, Holds};
pub use sessions::Sessions;
pub use steps::{StepCoordinator, forget_steps};
