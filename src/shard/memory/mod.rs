//! How much of a node's rows may be in memory, and who sees to it.
//!
//! Whoever brings a row in lets go of another when the budget is used up (`state::rows`); `shard::Sweeper` does the same ahead of
//! need and for tables that nobody uses any more.
//!
//! Not here: which rows of a table go (`evershard_storage::table`), reading them again (`shard`).

mod allocator;
mod budget;
mod free_pages;

pub use allocator::Allocated;
pub(crate) use budget::Account;
pub use budget::MemoryBudget;
pub use budget::TABLE_BYTES;
pub use free_pages::FreePages;
