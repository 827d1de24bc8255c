//! The names of jobs and tables as values of metric labels. Different names give different values.

use evershard_health::display_name;
use evershard_proto::namespace::{DEFAULT, split};

/// `all` has the stored names of every job, or of every table.
pub(super) fn label_of<'a>(stored: &str, mut all: impl Iterator<Item = &'a str>) -> String {
    let shown = display_name(stored);
    let is_ambiguous = split(stored).0 == DEFAULT
        && shown
            .split_once('/')
            .is_some_and(|parts| parts.0 == DEFAULT || all.any(|other| split(other) == parts));
    let label = if is_ambiguous { format!("{DEFAULT}/{shown}") } else { shown };
    // The exporter takes backslashes for escapes.
    label.replace('\\', r"\\")
}
