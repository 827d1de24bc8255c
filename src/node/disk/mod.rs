//! Disk health, and backpressure when a disk is full.

mod backpressure;
mod monitor;
mod probe;

pub use backpressure::PushGate;
pub use monitor::{DiskView, DiskWatch};
