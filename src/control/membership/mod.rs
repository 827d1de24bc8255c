//! How nodes create, join and recover a cluster.

mod admission;
mod bootstrap;
mod fencing;
mod founder;
mod join;
mod unsafe_recovery;

pub use admission::Admission;
pub use bootstrap::Bootstrap;
pub use fencing::Fencing;
pub(crate) use founder::Founder;
pub use join::Joiner;
pub use unsafe_recovery::UnsafeRecovery;
