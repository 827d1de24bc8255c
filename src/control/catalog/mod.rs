//! Table definitions and row eviction.

mod evictions;
mod tables;

pub use evictions::Evictor;
pub use tables::Catalog;
