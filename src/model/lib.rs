//! What key ranges, sessions, steps and the outcomes of pushes are. No I/O, clocks or threads.
//!
//! Whatever is part of a replica's state changes only when a log entry is applied, and `evershard_shard` encodes it. Rows are in
//! `evershard_storage`, and the layout of a push is in `evershard_proto`.
//!
//! It uses none of the server's other crates, only `proto` and `storage`. It re-exports `evershard_schema`, which has the
//! tables' definitions and the optimizers.

mod command_outcome;
mod conversion;
mod definition_difference;
mod hold_table;
mod key_range;
mod non_finite;
mod outcome;
mod outside_writes;
mod session_table;
mod step_table;

pub use command_outcome::CommandOutcome;
pub use conversion::{Conversion, UnfitWeight};
pub use definition_difference::differences;
pub use evershard_schema::*;
pub use hold_table::{Hold, HoldTable};
pub use key_range::KeyRange;
pub use non_finite::{Action, BadRows, BadValue, NonFiniteEvent, NonFiniteTotals, Source};
pub use outcome::refusal_kind;
pub use outcome::{OutcomeError, PushOutcome, Refusal, RefusalKind};
pub use outside_writes::{OutsideWrites, is_of_worker};
pub use session_table::{Admission, Session, SessionTable};
pub use step_table::{PreparedSum, StepAdmission, StepAttempt, StepProgress, StepTable};
