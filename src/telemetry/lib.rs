//! Seeing a node: its log lines, its metrics, its health, where its start leaves its time.
//!
//! Not here: what is measured where (each room counts its own, by the names in `metric_definitions.rs`).

mod elections;
mod exporter;
mod logging;
pub(crate) mod metric_definitions;
mod readiness;
mod stopwatch;

pub(crate) use elections::ELECTIONS_KEPT;
pub use elections::Elections;
pub use exporter::build_recorder;
pub(crate) use exporter::{Exporter, install_recorder, render_once};
pub use logging::init_logging;
pub(crate) use readiness::Expiry;
pub use readiness::Readiness;
pub use stopwatch::Stopwatch;
