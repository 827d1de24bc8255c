//! A node's logs, metrics and readiness.
//!
//! `metric_definitions` names every metric. The component that does the work records it.
//!
//! It may use `evershard_process`, and the definitions of `proto`, `storage` and `health`.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

mod elections;
mod exporter;
mod log_names;
mod logging;
pub mod metric_definitions;
mod readiness;
mod stopwatch;

pub use elections::ELECTIONS_KEPT;
pub use elections::Elections;
pub use exporter::build_recorder;
pub use exporter::{Exporter, install_recorder, render_once};
pub use logging::init_logging;
pub use readiness::Expiry;
pub use readiness::Readiness;
pub use stopwatch::Stopwatch;
