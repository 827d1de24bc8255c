//! What each operation does to the cluster and to the model. `catalog` lists them.
//!
//! An operation calls `Turn::begin` when it starts to take effect, and returns false if it found nothing to do.

pub(super) mod aged;
pub(super) mod ageing;
pub(super) mod any_reads;
pub(super) mod audit;
pub(super) mod backups;
pub(super) mod corruption;
pub(super) mod crashes;
pub(super) mod edges;
pub(super) mod faults;
pub(super) mod follow;
pub(super) mod jobs;
pub(super) mod losses;
pub(super) mod operator;
mod overlap;
pub(super) mod placement;
mod plain;
pub(super) mod race;
pub(super) mod recovery;
pub(super) mod reshape;
pub(super) mod resident;
pub(super) mod rules;
pub(super) mod seeks;
pub(super) mod tables;
pub(super) mod target;
pub(super) mod tenants;
pub(super) mod unattended;
