//! What is done to the cluster and when, drawn from a seed.
//!
//! Faults come in rounds: one, or two that overlap and are of different kinds (process, network, placement). After each round everything is
//! mended, and the cluster must come to itself before the next.
//!
//! Invariants:
//! - the same seed, faults and number of shards give the same rounds (of one build: the generator is the crate `rand`'s), as long as none
//!   has to come again;
//! - faults are dealt like cards: each has as many turns as a run wants of it before all are shuffled again.
//!
//! Not here: which server leads the shard then (`strike`).

use std::collections::VecDeque;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::fault::Fault;

/// Shards never merge, so a long run has to stop splitting them.
pub(crate) fn shards_max(at_start: u32) -> u32 {
    at_start.saturating_mul(2).max(16)
}

/// One fault of a round. Times are from the round's beginning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stroke {
    pub(crate) fault: Fault,
    /// Its leader is hit, or a follower.
    pub(crate) shard: u32,
    pub(crate) begins: Duration,
    pub(crate) ends: Duration,
}

/// What happens before the cluster is left alone again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) strokes: Vec<Stroke>,
    /// How long it is left alone afterwards.
    pub(crate) calm: Duration,
}

/// Rounds without end, unless `split` is the only fault.
#[derive(Debug)]
pub(crate) struct Schedule {
    random: StdRng,
    faults: Vec<Fault>,
    /// After the splits that were dealt so far.
    shards: u32,
    shards_max: u32,
    deck: VecDeque<Fault>,
}

impl Schedule {
    /// At least one fault, and one shard.
    pub(crate) fn new(seed: u64, faults: &[Fault], shards: u32) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let mut schedule = Schedule {
            random,
            faults: faults.to_vec(),
            shards,
            shards_max: shards_max(shards),
            deck: VecDeque::new(),
        };
        schedule.shuffle();
        schedule
    }

    /// Whether every fault had its turn since the deck was last shuffled.
    pub(crate) fn is_dealt_out(&self) -> bool {
        self.deck.is_empty()
    }

    /// This one missed: it comes again at the end of the deal.
    pub(crate) fn again(&mut self, fault: Fault) {
        self.shards -= u32::from(fault == Fault::Split);
        self.deck.push_back(fault);
    }

    fn shuffle(&mut self) {
        if self.shards >= self.shards_max {
            self.faults.retain(|fault| *fault != Fault::Split);
        }
        let mut once = self.faults.clone();
        once.shuffle(&mut self.random);
        let more_of = |fault: &Fault| (1..fault.wanted()).map(|_| *fault).collect::<Vec<Fault>>();
        let mut more: Vec<Fault> = self.faults.iter().flat_map(more_of).collect();
        more.shuffle(&mut self.random);
        self.deck = once.into_iter().chain(more).collect();
    }

    fn stroke(&mut self, fault: Fault, latest_ms: u64) -> Stroke {
        let begins = Duration::from_millis(self.random.random_range(0..=latest_ms));
        let lasts = Duration::from_millis(self.random.random_range(fault.lasts_ms()));
        Stroke { fault, shard: self.random.random_range(0..self.shards), begins, ends: begins + lasts }
    }
}

impl Iterator for Schedule {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        if self.deck.is_empty() {
            self.shuffle();
        }
        let first = self.deck.pop_front()?;
        let mut strokes = vec![self.stroke(first, 0)];
        if self.random.random_bool(0.4)
            && let Some(at) = self.deck.iter().position(|other| first.goes_with(*other))
            && let Some(second) = self.deck.remove(at)
        {
            // A placement change can be over within a second.
            strokes.push(self.stroke(second, if first.changes_placement() { 200 } else { 1000 }));
        }
        self.shards += u32::from(strokes.iter().any(|stroke| stroke.fault == Fault::Split));
        Some(Round { strokes, calm: Duration::from_millis(self.random.random_range(200..1500)) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum;

    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_rounds_and_another_others() {
        let rounds = |seed| Schedule::new(seed, Fault::value_variants(), 8).take(50).collect::<Vec<Round>>();
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
    }

    #[test]
    fn every_fault_has_its_turns_in_every_deal() {
        for seed in 0..50 {
            let mut schedule = Schedule::new(seed, Fault::value_variants(), 4);
            let mut dealt: BTreeMap<Fault, u64> = BTreeMap::new();
            while !schedule.is_dealt_out() {
                for stroke in schedule.next().unwrap().strokes {
                    *dealt.entry(stroke.fault).or_default() += 1;
                }
            }
            for fault in Fault::value_variants() {
                assert_eq!(dealt.get(fault), Some(&fault.wanted()), "{fault} with seed {seed}");
            }
        }
    }

    #[test]
    fn splits_reach_new_shards_and_stop_at_the_bound() {
        let shards: Vec<u32> =
            Schedule::new(1, &[Fault::Split], 2).map(|round| round.strokes[0].shard).collect();
        assert_eq!(shards.len(), 14);
        assert!(shards.iter().zip(2..).all(|(shard, count)| *shard < count), "{shards:?}");
        assert!(shards.iter().any(|shard| *shard >= 2), "{shards:?}");
        assert_eq!(Schedule::new(1, &[Fault::Split, Fault::Add], 2).take(100).count(), 100);
    }

    #[test]
    fn two_faults_at_once_are_of_different_kinds() {
        let rounds: Vec<Round> = Schedule::new(1, Fault::value_variants(), 4).take(200).collect();
        let double: Vec<&Round> = rounds.iter().filter(|round| round.strokes.len() == 2).collect();
        assert!(double.len() > 20, "{}", double.len());
        for round in double {
            let [first, second] = round.strokes.as_slice() else { panic!("{round:?}") };
            let kind = |fault: Fault| (fault.is_of_network(), fault.changes_placement());
            assert_ne!(kind(first.fault), kind(second.fault));
            assert!(first.fault != Fault::FallBehind && second.fault != Fault::FallBehind);
        }
        assert!(rounds.iter().flat_map(|round| &round.strokes).all(|s| s.shard < 16 && s.begins < s.ends));
    }
}
