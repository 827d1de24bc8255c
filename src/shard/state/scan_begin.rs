//! Beginning scans over a replica's rows: of scrubs, warm-ups, checkpoints, and the replica's own.
//!
//! Invariant: a scan begins between two entries, and not while rows may be ahead of its index: whoever cannot say so gets none.
//!
//! Not here: what a scan is, and how many may run (`scans`), running one (`scan_run`).

use super::cut::CutCopies;
use super::digest::Digest;
use super::rows::Rows;
use super::scan_outcome::{ScanId, ScrubResult, SkipReason};

impl Rows {
    /// Begins a digest of the state as of `index`, the entry just applied, from that of what is beside the rows. A replica
    /// that holds rows from behind it skips it.
    pub(crate) fn begin_scan(&self, id: ScanId, index: u64, beside: Digest) {
        if index <= self.complete_at() {
            self.put_scan_result(id, ScrubResult::Skipped(SkipReason::Replaying));
        } else {
            self.begin_scan_now(id, index, beside, None);
        }
    }

    /// As [`Rows::begin_scan`], when the caller knows that no row is ahead of `index`. False when as many scans run as may.
    /// With `cut`, it begins a journal of the changes since then, unless there is one.
    pub(crate) fn begin_scan_now(&self, id: ScanId, index: u64, beside: Digest, cut: Option<u64>) -> bool {
        // First: who is awake may run the scan to its end as soon as there is one, and what it found must stay.
        self.put_scan_result(id, ScrubResult::Pending);
        let mut set = self.write();
        let begun = set.begin_scan(id, index, (beside, None));
        if let Some(cut) = cut.filter(|_| begun && !set.has_journal()) {
            set.begin_journal(cut);
        }
        drop(set);
        fail::fail_point!("scan::begun");
        if !begun {
            self.put_scan_result(id, ScrubResult::Skipped(SkipReason::Busy));
        }
        begun
    }

    /// Begins to keep the state as of a cut, the entry at `index` just applied. Its ticket runs the scan.
    pub(crate) fn begin_cut(&self, checkpoint: u64, index: u64, above: u64) -> Result<(), SkipReason> {
        if index <= self.complete_at() {
            return Err(SkipReason::Replaying);
        }
        self.begin_claimed(ScanId::Cut(checkpoint), index, above)?;
        self.write().begin_journal(index);
        Ok(())
    }

    /// The same of the state as it is now, when the caller knows that no row is ahead of it.
    pub(crate) fn begin_cut_now(&self, checkpoint: u64, above: u64) -> Result<(), SkipReason> {
        self.begin_claimed(ScanId::Cut(checkpoint), self.applied(), above)
    }

    /// Begins a scan of the state as it is now, which is its beginner's to run and hands nothing over. Between two entries.
    pub(crate) fn begin_own_scan(&self, id: ScanId) -> Result<(), SkipReason> {
        // Rows above this are handed over: none.
        self.begin_claimed(id, self.applied(), u64::MAX)
    }

    /// One that its beginner runs, with rows above `above` to be handed over.
    fn begin_claimed(&self, id: ScanId, index: u64, above: u64) -> Result<(), SkipReason> {
        let copies = Some(CutCopies::above(above));
        let begun = self.write().begin_scan(id, index, (Digest::default(), copies));
        if begun { Ok(()) } else { Err(SkipReason::Busy) }
    }

    /// True while a scan waits for somebody to run it.
    pub(crate) fn has_scans(&self) -> bool {
        self.read().scans().any_unclaimed()
    }
}
