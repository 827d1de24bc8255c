//! What a table is, and what a write does to one of its rows: definitions, optimizers, admission and expiry.
//!
//! The servers and a trainer with resident rows both update rows with this code, and so get the same bits. It has no I/O,
//! no clock and no randomness.

mod hyper_parameters;
mod non_finite;
pub mod optimizer;
mod record_update;
mod row_rules;
mod schema;
mod schema_error;
mod table_clock;
mod tensor_schema;

pub use non_finite::{NonFinite, are_finite, clipped};
pub use record_update::{Admitted, RecordUpdate, Start};
pub use row_rules::{RowNotes, RowRules, RowUse, Writer, needed_cluster_version};
pub use schema::{TableSchema, check_name};
pub use schema_error::SchemaError;
pub use table_clock::TableClock;
