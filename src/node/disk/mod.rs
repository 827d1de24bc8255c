//! Disk health, and backpressure when a disk is full.

mod backpressure;
mod monitor;
mod probe;
pub(crate) mod reserve;

pub use backpressure::PushGate;
pub use monitor::{DiskView, DiskWatch};
