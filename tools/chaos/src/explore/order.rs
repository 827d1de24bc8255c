//! Checks rows for linearizability, and counts those whose check is inconclusive.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::linearizability::{self, Flaw, Operation};

/// An exploration is valid only if fewer rows than this are unknown.
pub(super) const UNKNOWN_PERCENT_MAX: u64 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowChecks {
    /// Includes the unknown ones.
    pub(super) rows: u64,
    /// Which rows are unknown, and why.
    pub(super) unknown: Vec<String>,
}

impl RowChecks {
    /// Checks the row `name`, which has the value `first` at the beginning.
    ///
    /// # Errors
    /// Why no order explains its history.
    pub(super) fn check(
        &mut self,
        name: impl Display,
        first: u64,
        history: Vec<Operation>,
    ) -> Result<(), String> {
        self.rows += u64::from(!history.is_empty());
        match linearizability::check(first, history) {
            Err(Flaw::Broken(how)) => return Err(format!("{name}: {how}")),
            Err(Flaw::Unknown(why)) => self.unknown.push(format!("{name}: {why}")),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Adds the checks of the history with this seed.
    pub(super) fn add(&mut self, seed: u64, more: &RowChecks) {
        self.rows += more.rows;
        self.unknown.extend(more.unknown.iter().map(|row| format!("seed {seed}: {row}")));
    }

    pub(super) fn is_conclusive(&self) -> bool {
        self.unknown.is_empty() || 100 * (self.unknown.len() as u64) < UNKNOWN_PERCENT_MAX * self.rows
    }
}
