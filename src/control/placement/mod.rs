//! Decides where replicas and leaders should be, and moves them there.

mod balancer;
mod facts;
mod leader_plan;
mod leaders;
mod local;
mod planner;
mod requests;
mod splitter;
mod survey;
mod transfer;
mod voters;

pub use balancer::Balancer;
pub use leaders::DiskKeeper;
pub use local::LocalAgent;
pub use requests::PlacementRequests;
pub use splitter::Splitter;
pub use survey::Surveyor;
pub use transfer::LeaderMover;
pub(crate) use transfer::{FORWARDED_METADATA, Origin};
pub use voters::VoterReconciler;
