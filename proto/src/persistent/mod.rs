//! Collections for the repeated fields of the meta state that grow with a cluster's size or age.
//!
//! Every apply publishes a copy of that state. A copy of these collections takes constant time, and shares all unchanged
//! items with the original. They keep the order of insertion, and are encoded like a `Vec`.

pub(crate) mod codec;
mod hosts;
mod leases;
mod list;
#[cfg(test)]
mod tests;

pub use hosts::Hosts;
pub use leases::{LeaseChanges, Leases};
pub use list::{Iter, List, Numbered};
