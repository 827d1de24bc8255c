//! What happened when: faults, healings, and what clients and servers looked like meanwhile.
//!
//! Invariant: samples are bounded, however long a run is: when there are too many, two neighbours become one.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::checks::Healed;
use crate::fault::Fault;
use crate::resources::Resources;

const SAMPLES_MAX: usize = 2400;

/// A fault that was done.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Done {
    pub(crate) fault: Fault,
    /// The servers that it hit.
    pub(crate) nodes: Vec<u64>,
    /// How many shards these led.
    pub(crate) led: usize,
    /// How many of them led something.
    pub(crate) leaders: usize,
    pub(crate) begins_s: f64,
    /// 0 while it goes on.
    pub(crate) ends_s: f64,
    /// It did what it was meant to: hit a leader, or bytes that were on their way.
    pub(crate) counts: bool,
}

/// How the cluster came to itself.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Healing {
    pub(crate) at_s: f64,
    /// Until all servers answered.
    pub(crate) answering_s: f64,
    /// Until the next push was acknowledged, since all servers were there.
    pub(crate) push_s: f64,
    /// Until every shard had a leader, since all servers were there.
    pub(crate) leaders_s: f64,
    pub(crate) converged_s: f64,
}

/// A server in a sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct ServerSample {
    pub(crate) leads: usize,
    #[serde(flatten)]
    pub(crate) taken: Resources,
}

/// Some time, and what was seen in it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Sample {
    /// Its end.
    pub(crate) at_s: f64,
    pub(crate) seconds: f64,
    pub(crate) pushes: u64,
    pub(crate) retries: u64,
    /// The longest operation that was answered in it.
    pub(crate) longest_s: f64,
    /// At its end; those that were down are not there.
    pub(crate) servers: BTreeMap<u64, ServerSample>,
}

impl Sample {
    /// This one and the next as one.
    fn join(self, next: Sample) -> Sample {
        Sample {
            seconds: self.seconds + next.seconds,
            pushes: self.pushes + next.pushes,
            retries: self.retries + next.retries,
            longest_s: self.longest_s.max(next.longest_s),
            ..next
        }
    }
}

/// Everything that is told of a run.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Record {
    pub(crate) faults: Vec<Done>,
    pub(crate) healings: Vec<Healing>,
    pub(crate) samples: Vec<Sample>,
}

/// What kill -9 has hit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Killed {
    /// Servers, each as often as it was killed.
    pub(crate) processes: usize,
    /// Servers that led something, each as often as it was killed then.
    pub(crate) leaders: usize,
    /// Shards that lost their leader by it.
    pub(crate) shards: usize,
}

/// The record of a run that goes on.
#[derive(Debug)]
pub(crate) struct History {
    since: Instant,
    record: Mutex<Record>,
}

impl History {
    pub(crate) fn new() -> Self {
        History { since: Instant::now(), record: Mutex::default() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }

    /// A fault begins that hits `nodes`, which led so many shards each; the number that [`History::end`] takes.
    pub(crate) fn begin(&self, fault: Fault, nodes: Vec<u64>, led: &[usize]) -> usize {
        let begins_s = self.elapsed().as_secs_f64();
        let (leaders, led) = (led.iter().filter(|led| **led > 0).count(), led.iter().sum());
        let mut record = self.record.lock();
        record.faults.push(Done { fault, nodes, led, leaders, begins_s, ends_s: 0.0, counts: false });
        record.faults.len() - 1
    }

    pub(crate) fn end(&self, number: usize, counts: bool) {
        let ends_s = self.elapsed().as_secs_f64();
        if let Some(fault) = self.record.lock().faults.get_mut(number) {
            (fault.ends_s, fault.counts) = (ends_s, counts);
        }
    }

    pub(crate) fn heal(&self, healed: Healed) {
        let healing = Healing {
            at_s: self.elapsed().as_secs_f64(),
            answering_s: healed.answering.as_secs_f64(),
            push_s: healed.push.as_secs_f64(),
            leaders_s: healed.leaders.as_secs_f64(),
            converged_s: healed.converged.as_secs_f64(),
        };
        self.record.lock().healings.push(healing);
    }

    pub(crate) fn sample(&self, sample: Sample) {
        let mut record = self.record.lock();
        let samples = &mut record.samples;
        samples.push(sample);
        if samples.len() >= SAMPLES_MAX {
            let mut rest = std::mem::take(samples).into_iter();
            while let Some(first) = rest.next() {
                samples.push(match rest.next() {
                    Some(second) => first.join(second),
                    None => first,
                });
            }
        }
    }

    /// How often each fault counted.
    pub(crate) fn happened(&self) -> BTreeMap<Fault, u64> {
        let mut happened = BTreeMap::new();
        for done in self.record.lock().faults.iter().filter(|done| done.counts) {
            *happened.entry(done.fault).or_default() += 1;
        }
        happened
    }

    pub(crate) fn killed(&self) -> Killed {
        let is_kill = |done: &&Done| {
            matches!(done.fault, Fault::Kill | Fault::KillAll | Fault::FallBehind | Fault::Lose)
        };
        let mut killed = Killed::default();
        for done in self.record.lock().faults.iter().filter(is_kill) {
            killed.processes += done.nodes.len();
            killed.leaders += done.leaders;
            killed.shards += done.led;
        }
        killed
    }

    pub(crate) fn record(&self) -> Record {
        self.record.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn however_long_a_run_is_its_samples_are_few_and_nothing_is_lost() {
        let history = History::new();
        for at in 0..100_000_u32 {
            let at_s = f64::from(at + 1);
            history.sample(Sample { at_s, seconds: 1.0, pushes: 3, longest_s: at_s, ..Sample::default() });
        }
        let samples = history.record().samples;
        assert!(samples.len() <= SAMPLES_MAX, "{}", samples.len());
        assert_eq!(samples.iter().map(|sample| sample.pushes).sum::<u64>(), 300_000);
        assert_eq!(samples.iter().map(|sample| sample.seconds).sum::<f64>(), 100_000.0);
        assert_eq!(samples.last().unwrap().longest_s, 100_000.0);
        assert!(samples.array_windows().all(|[first, next]| first.at_s < next.at_s));
    }

    #[test]
    fn only_what_did_what_it_was_meant_to_counts() {
        let history = History::new();
        let kill = |node, led| history.begin(Fault::Kill, vec![node], &[led]);
        let (first, second) = (kill(1, 2), kill(2, 0));
        history.begin(Fault::KillAll, vec![1, 2, 3], &[3, 0, 1]);
        history.begin(Fault::Pause, vec![3], &[2]);
        history.end(first, true);
        history.end(second, false);
        assert_eq!(history.happened(), BTreeMap::from([(Fault::Kill, 1)]));
        assert_eq!(history.killed(), Killed { processes: 5, leaders: 3, shards: 6 });
    }
}
