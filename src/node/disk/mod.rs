//! Disk health, and backpressure when a disk is full.

mod backpressure;
mod monitor;
mod probe;

pub(crate) use backpressure::PushGate;
pub(crate) use monitor::{DiskView, DiskWatch};
