//! A shard's rows and replicated metadata, and the scans over them.

mod changes;
pub(crate) mod cold;
mod cut;
mod digest;
mod error;
mod footprint;
pub(crate) mod hot_rows;
mod journal;
mod offence_journal;
mod prefetcher;
mod rows;
mod saved_counts;
pub(crate) mod scan_begin;
mod scan_outcome;
pub(crate) mod scan_run;
mod scans;
mod small_codec;
mod small_state;
pub(crate) mod sweep;
mod table_entry;

pub(crate) use changes::{ChangeTracker, ChangedKeys, CopyRound};
pub use cold::ColdCounts;
pub(crate) use cold::{Absent, Fetched, rows_a_lock};
pub(crate) use cut::{AwaitedCuts, cleared_above, tables_of};
pub use cut::{CutBegun, CutRows, CutSink, CutTable, CutTicket};
#[cfg(test)]
pub(crate) use digest::AddRow;
pub use digest::Digest;
pub use error::ShardError;
#[cfg(test)]
pub(crate) use hot_rows::{READ_AT_ONCE, ROWS_MAX};
pub use offence_journal::{OffenceJournal, OffenceLedger, Side, TableOffences};
pub use prefetcher::{Prefetcher, Prefetches};
pub use rows::{OnDamage, Rows, ShardScope};
pub(crate) use rows::{RowSet, Schemas};
pub(crate) use scan_outcome::ScanId;
pub use scan_outcome::{ScrubResult, SkipReason};
pub use small_codec::SmallStateError;
pub(crate) use small_state::AppliedState;
pub use small_state::LAST_ROUND;
pub use small_state::{Aging, SmallState};
pub(crate) use sweep::Demand;
pub(crate) use table_entry::TableEntry;
