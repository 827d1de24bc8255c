//! What tables, key ranges, sessions and the outcomes of pushes are, and the optimizers. No I/O, clocks or threads.
//!
//! Whatever is part of a replica's state changes only when a log entry is applied, and `evershard_shard` encodes it. Rows are in
//! `evershard_storage`, and the layout of a push is in `evershard_proto`.
//!
//! It uses none of the server's other crates, only `proto` and `storage`.

mod command_outcome;
mod conversion;
mod definition_difference;
mod hyper_parameters;
mod key_range;
mod non_finite;
pub mod optimizer;
mod outcome;
mod row_rules;
mod schema;
mod schema_error;
mod session_table;
mod step_table;
mod tensor_schema;

pub use command_outcome::CommandOutcome;
pub use conversion::{Conversion, UnfitWeight};
pub use definition_difference::differences;
pub use key_range::KeyRange;
pub use non_finite::{Action, BadRows, BadValue, NonFiniteEvent, NonFiniteTotals, Source};
pub use outcome::refusal_kind;
pub use outcome::{OutcomeError, PushOutcome, Refusal, RefusalKind};
pub use row_rules::{RowNotes, RowRules, RowUse, Writer, needed_cluster_version};
pub use schema::{NonFinite, TableSchema, check_name};
pub use schema_error::SchemaError;
pub use session_table::{Admission, Session, SessionTable};
pub use step_table::{PreparedSum, StepAdmission, StepAttempt, StepProgress, StepTable};
