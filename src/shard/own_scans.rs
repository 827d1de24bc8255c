//! Digests that a replica takes of itself, as of its applied index: whole, or table by table.
//!
//! Invariant: they begin between two entries, and are of the state in between, although rows change meanwhile (`scans`).
//!
//! Not here: scrubs (`scrubber`), checkpoints (`cut`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::machine::ShardMachine;
use crate::shard::read::Digest;
use crate::shard::state::{CutTable, ScanId, ScrubResult, SkipReason, tables_of};

impl ShardMachine {
    /// The digest of the whole replica as of its applied index, taken beside everything else on this thread. `None` while
    /// the replica is not ready, or when too many scans run.
    #[must_use]
    pub fn digest(&self) -> Option<(u64, Digest)> {
        let id = self.next_local_scan();
        {
            // Between two entries: no row is ahead of the applied index.
            let _between_entries = self.lock_applier();
            if !self.rows.ready() {
                return None;
            }
            self.rows.begin_scan_now(id, self.rows.applied(), Digest::default(), None);
        }
        loop {
            match self.rows.scan_result(id) {
                Some(ScrubResult::Done { index, digest }) => return Some((index, digest)),
                Some(ScrubResult::Pending) => {
                    if !self.run_scan(&mut || true) {
                        // Another thread is at it.
                        std::thread::sleep(Duration::from_millis(1));
                    }
                }
                Some(ScrubResult::Skipped(_)) | None => return None,
            };
        }
    }

    /// Every table as it is now, counted and digested, beside everything else, on this thread, which blocks on the disk. `go_on` is
    /// asked now and then: false ends it.
    ///
    /// # Errors
    /// [`SkipReason`] when this replica cannot tell.
    pub fn table_digests(&self, go_on: &mut dyn FnMut() -> bool) -> Result<Vec<CutTable>, SkipReason> {
        let id = self.next_local_scan();
        {
            // Between two entries: no row is ahead of the applied index.
            let _between_entries = self.lock_applier();
            if !self.ready() {
                return Err(SkipReason::Replaying);
            }
            self.rows.begin_own_scan(id)?;
        }
        let gathered = self.rows.scan(id, go_on, None)?;
        Ok(tables_of(&gathered))
    }

    fn next_local_scan(&self) -> ScanId {
        ScanId::Local(self.local_scans.fetch_add(1, Ordering::Relaxed))
    }
}
