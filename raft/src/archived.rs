//! Entries that come back from an archive of a group's log.
//!
//! Not here: archiving (`src`), entries on their way to apply (`applier`).

use evershard_storage::log::{Entry, PayloadFacts};

use crate::applier::committed;
use crate::cursor::DecodeError;
use crate::log_store::log_id;
use crate::state_machine::CommittedEntry;
use crate::transport::codec::payload_of;
use crate::type_config::RaftEntry;

/// A committed entry as it was in the log, for a state machine.
///
/// # Errors
/// [`DecodeError`]: what it carries is of another build.
pub fn committed_entry(entry: Entry) -> Result<CommittedEntry, DecodeError> {
    let log_id = log_id(&entry.id());
    let payload = payload_of(entry.kind, entry.time_ms, entry.payload, PayloadFacts::default())?;
    Ok(committed(RaftEntry { log_id, payload }))
}
