//! Measures how long a node's disk takes for a block when it reads many, which is what a replay would pay for a cold row.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A smaller batch shows the disk's latency instead.
const BATCH_MIN: usize = 8;
/// There is no figure before this many blocks. Older ones count half after sixteen times as many.
const BLOCKS_MIN: u32 = 4096;

#[derive(Debug, Default)]
pub(super) struct ReadTime(Mutex<Totals>);

#[derive(Debug, Default)]
struct Totals {
    batches: usize,
    /// While there are batches: up to when `busy` counts.
    counted_to: Option<Instant>,
    /// The time with at least one batch in flight.
    busy: Duration,
    blocks: u32,
}

/// Ends its batch when it is dropped.
pub(super) struct Reading<'a>(&'a ReadTime, u32);

impl ReadTime {
    pub(super) fn begin(&self, blocks: usize) -> Option<Reading<'_>> {
        (blocks >= BATCH_MIN).then(|| {
            let mut totals = self.0.lock();
            totals.batches += 1;
            totals.counted_to.get_or_insert_with(Instant::now);
            Reading(self, blocks as u32)
        })
    }

    pub(super) fn per_block(&self) -> Option<Duration> {
        let totals = self.0.lock();
        (totals.blocks >= BLOCKS_MIN).then(|| totals.busy / totals.blocks)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let (totals, now) = (&mut *self.0.0.lock(), Instant::now());
        totals.batches -= 1;
        totals.busy += now - totals.counted_to.unwrap_or(now);
        totals.counted_to = (totals.batches > 0).then_some(now);
        totals.blocks += self.1;
        if totals.blocks >= 32 * BLOCKS_MIN {
            (totals.busy, totals.blocks) = (totals.busy / 2, totals.blocks / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_that_overlap_share_their_time() {
        let (time, began) = (ReadTime::default(), Instant::now());
        assert!(time.begin(BATCH_MIN - 1).is_none() && time.per_block().is_none());
        let batches = Vec::from_iter((0..64).map(|_| time.begin(64)));
        std::thread::sleep(Duration::from_millis(5));
        drop(batches);
        let total = time.per_block().unwrap() * BLOCKS_MIN;
        assert!((Duration::from_millis(4)..=began.elapsed()).contains(&total), "{total:?}");
    }
}
