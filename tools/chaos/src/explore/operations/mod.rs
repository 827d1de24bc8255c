//! What each operation does to the cluster and to the model. `catalog` lists them.
//!
//! An operation calls `Turn::begin` when it starts to take effect, and returns false if it found nothing to do.

pub(super) mod audit;
pub(super) mod backups;
pub(super) mod faults;
pub(super) mod jobs;
pub(super) mod losses;
pub(super) mod namespaces;
pub(super) mod placement;
pub(super) mod race;
pub(super) mod tables;
