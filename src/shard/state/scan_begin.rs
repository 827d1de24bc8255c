//! Beginning scans over a replica's rows: of scrubs, warm-ups, checkpoints, and the replica's own.
//!
//! Invariant: a scan begins between two entries, and not while rows may be ahead of its index: whoever cannot say so gets none.
//!
//! Not here: what a scan is, and how many may run (`scans`), running one (`scan_run`).

use super::cut::CutCopies;
use super::digest::Digest;
use super::rows::Rows;
use super::scan_outcome::{ScanId, ScrubResult, SkipReason};

/// Begins a digest of the state as of `index`, the entry just applied, from that of what is beside the rows. A replica
/// that holds rows from behind it skips it.
pub(crate) fn begin_scan(rows: &Rows, id: ScanId, index: u64, beside: Digest) {
    if index <= rows.complete_at() {
        rows.put_scan_result(id, ScrubResult::Skipped(SkipReason::Replaying));
    } else {
        begin_scan_now(rows, id, index, beside, None);
    }
}

/// As [`begin_scan`], when the caller knows that no row is ahead of `index`. False when as many scans run as may.
/// With `cut`, it begins a journal of the changes since then, unless there is one.
pub(crate) fn begin_scan_now(rows: &Rows, id: ScanId, index: u64, beside: Digest, cut: Option<u64>) -> bool {
    // First: who is awake may run the scan to its end as soon as there is one, and what it found must stay.
    rows.put_scan_result(id, ScrubResult::Pending);
    let mut set = rows.write();
    let begun = set.begin_scan(id, index, (beside, None));
    if let Some(cut) = cut.filter(|_| begun && !set.has_journal()) {
        set.begin_journal(cut);
    }
    drop(set);
    fail::fail_point!("scan::begun");
    if !begun {
        rows.put_scan_result(id, ScrubResult::Skipped(SkipReason::Busy));
    }
    begun
}

/// Begins to keep the state as of a cut, the entry at `index` just applied. Its ticket runs the scan, which may read `only` some
/// tables.
pub(crate) fn begin_cut(
    rows: &Rows,
    checkpoint: u64,
    index: u64,
    above: u64,
    only: Option<impl Fn(u32) -> bool>,
) -> Result<(), SkipReason> {
    if index <= rows.complete_at() {
        return Err(SkipReason::Replaying);
    }
    begin_claimed(rows, ScanId::Cut(checkpoint), index, above)?;
    if let Some(is_wanted) = only {
        rows.read().scans().narrow(ScanId::Cut(checkpoint), is_wanted);
    }
    rows.write().begin_journal(index);
    Ok(())
}

/// The same of the state as it is now, when the caller knows that no row is ahead of it.
pub(crate) fn begin_cut_now(rows: &Rows, checkpoint: u64, above: u64) -> Result<(), SkipReason> {
    begin_claimed(rows, ScanId::Cut(checkpoint), rows.applied(), above)
}

/// Begins a scan of the state as it is now, which is its beginner's to run and hands nothing over. Between two entries.
pub(crate) fn begin_own_scan(rows: &Rows, id: ScanId) -> Result<(), SkipReason> {
    // Rows above this are handed over: none.
    begin_claimed(rows, id, rows.applied(), u64::MAX)
}

/// One that its beginner runs, with rows above `above` to be handed over.
fn begin_claimed(rows: &Rows, id: ScanId, index: u64, above: u64) -> Result<(), SkipReason> {
    let copies = Some(CutCopies::above(above));
    let begun = rows.write().begin_scan(id, index, (Digest::default(), copies));
    if begun { Ok(()) } else { Err(SkipReason::Busy) }
}

/// True while a scan waits for somebody to run it.
pub(crate) fn has_scans(rows: &Rows) -> bool {
    rows.read().scans().any_unclaimed()
}
