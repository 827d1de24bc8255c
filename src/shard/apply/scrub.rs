//! Applying a scrub entry: from here on a digest of the state as of this index is being taken, beside everything else: of
//! the shard metadata at once (replicas that disagree on what was applied would double or lose a push later), then of the rows.
//!
//! Invariants:
//! - nothing replicated changes; a replica that cannot take the digest says so when it is asked;
//! - of two entries with one id (it was proposed again, since nobody knew what became of it) the first counts, on every replica.

use evershard_model::CommandOutcome;

use super::Target;
use crate::state::{Digest, ScanId, scan_begin};

/// Applies one scrub entry.
pub(super) fn apply(target: &Target<'_>, scrub_id: u64) -> CommandOutcome {
    let id = ScanId::Scrub(scrub_id);
    if target.rows.scan_result(id).is_some() {
        return CommandOutcome::Done;
    }
    let mut metadata = Digest::default();
    metadata.add_small_state(&target.state.lock().metadata.encode());
    scan_begin::begin_scan(target.rows, id, target.index, metadata);
    CommandOutcome::Done
}
