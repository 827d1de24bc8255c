//! The meta group's state at a later entry, by the very code that its replicas apply entries with.
//!
//! Not here: where the entries come from (`evershard_control::backup::replay`).

use evershard_proto::v1::MetaState;
use evershard_raft::state_machine::{CommittedEntry, Halt, LogPosition, SnapshotMark};

use super::MetaMachine;
use super::record::MetaRecord;

/// A state on its way through a log.
#[derive(Debug, Clone)]
pub struct MetaReplay {
    record: MetaRecord,
}

impl MetaReplay {
    /// Begins with the state as of an entry.
    #[must_use]
    pub fn new(position: LogPosition, state: MetaState) -> Self {
        let mark = SnapshotMark { position: Some(position), ..SnapshotMark::default() };
        MetaReplay { record: MetaRecord { mark, state } }
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// [`Halt`]: it is of another build.
    pub fn apply(&mut self, entry: &CommittedEntry) -> Result<(), Halt> {
        // What was refused then is refused now.
        MetaMachine::apply_one(&mut self.record, entry).map(drop)
    }

    /// The state as it is.
    #[must_use]
    pub fn state(&self) -> &MetaState {
        &self.record.state
    }
}
