//! Decides from the segments of the last probes whether a link loses packets.
//!
//! It takes many losses to enter that state and none at all to leave it, so a steady rate does not flap.

use std::collections::VecDeque;

use evershard_storage::mutants::Mutant;

/// Probes that are considered: 12 s, and about 300 segments at an MTU of 1,500.
const PROBES: usize = 30;
/// A link becomes lossy at this share of all its segments,
const LOSSY_PER_MILLE: u64 = 50;
/// with this share in each third of the probes, which leaves out a short burst,
const LASTING_PER_MILLE: u64 = 20;
/// and with this many lost segments, which matters where a probe has few.
const LOST_MIN: u64 = 8;
/// A smaller share is reported as none, except on a lossy link and for `LINGER_PROBES` after it has recovered.
const NOTABLE_PER_MILLE: u64 = 30;
const LINGER_PROBES: usize = 10;

/// Counts of TCP segments with data, in the direction from this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Segments {
    /// Includes `resent`.
    pub(super) sent: u32,
    pub(super) resent: u32,
    /// The peer received these twice, so they were late and not lost.
    pub(super) duplicates: u32,
}

/// The lost segments, and their share in thousandths. A duplicate may be reported a probe after it was resent.
fn lost(probes: &[Segments]) -> (u64, u64) {
    let sum = |count: fn(&Segments) -> u32| probes.iter().map(|probe| u64::from(count(probe))).sum::<u64>();
    let lost = sum(|probe| probe.resent).saturating_sub(sum(|probe| probe.duplicates));
    (lost, 1000 * lost / sum(|probe| probe.sent).max(1))
}

#[derive(Debug, Default)]
pub(super) struct Loss {
    probes: VecDeque<Segments>,
    per_mille: u64,
    is_lossy: bool,
    lingers_for: usize,
}

impl Loss {
    /// Adds a probe that was answered. What an unanswered one resends shows an outage, which ends without a trace.
    pub(super) fn record(&mut self, probe: Segments) {
        if self.probes.len() == PROBES {
            self.probes.pop_front();
        }
        self.probes.push_back(probe);
        let probes = &*self.probes.make_contiguous();
        let (count, per_mille) = lost(probes);
        let lasts = probes.len() == PROBES
            && probes.chunks(PROBES / 3).all(|third| lost(third).1 >= LASTING_PER_MILLE);
        self.per_mille = per_mille;
        self.is_lossy = if self.is_lossy {
            count > 0
        } else {
            lasts && count >= LOST_MIN && per_mille >= LOSSY_PER_MILLE && !Mutant::LossUnnoticed.is_on()
        };
        self.lingers_for = if self.is_lossy { LINGER_PROBES } else { self.lingers_for.saturating_sub(1) };
    }

    pub(super) fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Rises above zero before the link is lossy, and returns to zero after it has recovered. A node's links change
    /// their state at different moments, and this lets the health verdict name their common end all along.
    pub(super) fn percent(&self) -> u32 {
        let is_notable = self.lingers_for > 0 || self.per_mille >= NOTABLE_PER_MILLE;
        if is_notable { (self.per_mille / 10).clamp(1, 100) as u32 } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Whether the link is lossy after each of `count` probes, whose ten segments are each lost at this rate.
    fn run(loss: &mut Loss, random: &mut StdRng, rate: f64, count: usize) -> Vec<bool> {
        let probe = |_| {
            let resent = (0..10).filter(|_| random.random_bool(rate)).count() as u32;
            loss.record(Segments { sent: 10 + resent, resent, duplicates: 0 });
            loss.is_lossy()
        };
        (0..count).map(probe).collect()
    }

    #[test]
    fn a_tenth_is_noticed_within_twenty_seconds_and_until_it_ends() {
        for seed in 0..50 {
            let (mut loss, mut random) = (Loss::default(), StdRng::seed_from_u64(seed));
            run(&mut loss, &mut random, 0.0, PROBES);
            assert!(run(&mut loss, &mut random, 0.1, 50)[49], "seed {seed}");
            assert!(!run(&mut loss, &mut random, 0.1, 200).contains(&false), "seed {seed}");
            assert!(!run(&mut loss, &mut random, 0.0, PROBES)[PROBES - 1], "seed {seed}");
            run(&mut loss, &mut random, 0.0, LINGER_PROBES);
            assert_eq!(loss.percent(), 0, "seed {seed}");
        }
    }

    #[test]
    fn bursts_rare_losses_and_late_segments_are_not_noticed() {
        let (mut loss, mut random) = (Loss::default(), StdRng::seed_from_u64(0));
        for (rate, count) in [(0.9, 10), (0.0, 35), (0.9, 10), (0.0, 35), (0.005, 5000)] {
            assert!(!run(&mut loss, &mut random, rate, count).contains(&true), "{rate}");
        }
        for probe in 0..100 {
            loss.record(Segments { sent: 12, resent: 4 * (1 - probe % 2), duplicates: 4 * (probe % 2) });
            assert!(!loss.is_lossy());
        }
    }

    #[test]
    fn no_steady_rate_flaps() {
        let probes_per_hour = 9000;
        for rate in [0.01, 0.02, 0.03, 0.04, 0.05] {
            let states = run(&mut Loss::default(), &mut StdRng::seed_from_u64(0), rate, probes_per_hour);
            let onsets = states.windows(2).filter(|pair| pair[1] && !pair[0]).count();
            assert!(onsets <= 3, "{onsets} times in an hour at {rate}");
        }
    }
}
