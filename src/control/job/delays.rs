//! Finds the ranks that hold up a job whose ranks wait for each other outside the cluster, as under DDP.

use evershard_proto::v1::Delay;

/// A rank is slow if it is busy for this many times the median, and its excess is above both of the others.
const SLOW_FACTOR: u64 = 2;
const EXCESS_US_MIN: f64 = 20_000.0;
const EXCESS_SHARE_OF_STEP: f64 = 0.25;

/// See `WorkerReport`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Pace {
    pub(super) progress: u64,
    pub(super) busy_us: u64,
}

/// The lower one, so that of two ranks the faster is the standard.
pub(super) fn median_busy_us(paces: &[Pace]) -> u64 {
    let mut busy = Vec::from_iter(paces.iter().map(|pace| pace.busy_us));
    busy.sort_unstable();
    busy.get(busy.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// `paces` has every rank's.
pub(super) fn judge(paces: &[Pace], is_stalled: bool, step_ms: f64) -> Vec<Delay> {
    let progress = || paces.iter().map(|pace| pace.progress);
    // A rank that waits for the servers reports 0.
    let last = progress().min().filter(|last| *last > 0 && Some(*last) != progress().max());
    let usual = median_busy_us(paces);
    let excess = EXCESS_US_MIN.max(EXCESS_SHARE_OF_STEP * step_ms * 1e3) as u64;
    let limit = usual.saturating_mul(SLOW_FACTOR).max(usual.saturating_add(excess));
    let delay = |pace: &Pace| match is_stalled {
        true if Some(pace.progress) == last => Delay::Hung,
        false if usual > 0 && pace.busy_us > limit => Delay::Slow,
        _ => Delay::None,
    };
    paces.iter().map(delay).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blamed(paces: &[(u64, u64)], is_stalled: bool, step_ms: f64) -> Vec<usize> {
        let paces = Vec::from_iter(paces.iter().map(|&(progress, ms)| Pace { progress, busy_us: 1000 * ms }));
        (0..paces.len()).filter(|rank| judge(&paces, is_stalled, step_ms)[*rank] != Delay::None).collect()
    }

    #[test]
    fn only_a_rank_that_stands_out_is_blamed() {
        assert_eq!(blamed(&[(5, 10), (5, 120)], false, 130.0), [1]);
        assert_eq!(blamed(&[(5, 10), (5, 99), (4, 10)], true, 130.0), [2]);
        for (paces, is_stalled, step_ms) in [
            ([(4, 100), (5, 150)], false, 160.0),
            ([(5, 1), (5, 9)], false, 10.0),
            ([(5, 10), (5, 120)], false, 900.0),
            ([(5, 0), (5, 120)], false, 130.0),
            ([(5, 10), (5, 10)], true, 20.0),
            ([(0, 10), (5, 10)], true, 20.0),
        ] {
            assert!(blamed(&paces, is_stalled, step_ms).is_empty(), "{paces:?}");
        }
    }
}
