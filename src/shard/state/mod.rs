//! A shard's rows and replicated metadata, and the scans over them.

mod changes;
pub(crate) mod cold;
mod cut;
mod damage;
mod digest;
mod error;
mod footprint;
pub(crate) mod hot_rows;
mod journal;
mod metadata;
mod metadata_codec;
mod non_finite_journal;
mod prefetcher;
mod record_visit;
mod rows;
mod saved_counts;
pub(crate) mod scan_begin;
mod scan_outcome;
pub(crate) mod scan_run;
mod scans;
mod scope;
mod step_entries;
pub(crate) mod sweep;
mod table_entry;
mod unflushed_order;

pub use changes::ChangedKeys;
pub(crate) use changes::{ChangeTracker, CopyRound};
pub use cold::ColdCounts;
pub use cold::Fetched;
pub(crate) use cold::{Absent, rows_a_lock};
pub(crate) use cut::{AwaitedCuts, cleared_above, tables_of};
pub use cut::{CutBegun, CutRows, CutSink, CutTable, CutTicket};
pub use damage::OnDamage;
#[cfg(test)]
pub(crate) use digest::AddRow;
pub use digest::Digest;
pub use error::ShardError;
#[cfg(test)]
pub(crate) use hot_rows::{READ_AT_ONCE, ROWS_MAX};
pub(crate) use metadata::AppliedState;
pub use metadata::LAST_ROUND;
pub use metadata::{Aging, ShardMetadata};
pub use metadata_codec::ShardMetadataError;
pub use non_finite_journal::{NonFiniteHistory, NonFiniteJournal, NonFiniteTableHistory, Side};
pub use prefetcher::{Prefetcher, Prefetches};
pub(crate) use record_visit::visit_records;
pub(crate) use rows::RowSet;
pub use rows::Rows;
pub use rows::Schemas;
pub(crate) use scan_outcome::ScanId;
pub use scan_outcome::{ScrubResult, SkipReason};
pub use scope::ShardScope;
pub use step_entries::StepEntries;
pub(crate) use sweep::Demand;
pub(crate) use table_entry::{TableEntry, new_table};
pub(crate) use unflushed_order::UnflushedOrder;
