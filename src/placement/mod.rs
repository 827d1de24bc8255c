//! Moves replicas, voters and leadership toward the desired state.

mod leaders;
mod local;
mod voters;

pub use leaders::DiskKeeper;
pub use local::LocalAgent;
pub use voters::VoterReconciler;
