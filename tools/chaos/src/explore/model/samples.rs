//! How often each sample of a job can have been counted. A job adds 1 to a sample's row when it trains on it.
//!
//! Under BSP a sample counts once, whoever dies. Otherwise each push counts, until a tick has committed the sample.

use std::collections::{BTreeMap, BTreeSet};

use super::{NEVER, Seen, Time, Window};

#[derive(Debug, Clone)]
struct Sample {
    /// When each attempt to count it began.
    attempts: Vec<Time>,
    /// When each push was acknowledged.
    applied: Vec<Time>,
    /// From when the job's position is known to be past it.
    committed: Time,
    /// The BSP step that counted it, if a worker heard of that.
    step: Option<u64>,
}

impl Sample {
    const UNSEEN: Self = Sample { attempts: Vec::new(), applied: Vec::new(), committed: NEVER, step: None };
}

#[derive(Debug, Clone)]
pub(crate) struct Samples {
    is_bsp: bool,
    samples: BTreeMap<u64, Sample>,
    /// When each BSP step was applied, by the clock after it. `to` is `NEVER` until a worker has heard of it.
    steps: BTreeMap<u64, Window>,
}

impl Samples {
    pub(crate) fn new(is_bsp: bool) -> Self {
        Samples { is_bsp, samples: BTreeMap::new(), steps: BTreeMap::new() }
    }

    fn update(&mut self, ids: &[u64], change: impl Fn(&mut Sample)) {
        for id in ids {
            change(self.samples.entry(*id).or_insert(Sample::UNSEEN));
        }
    }

    pub(crate) fn begin_push(&mut self, ids: &[u64], now: Time) {
        if !self.is_bsp {
            self.update(ids, |sample| sample.attempts.extend((sample.committed == NEVER).then_some(now)));
        }
    }

    pub(crate) fn end_push(&mut self, ids: &[u64], now: Time) {
        if !self.is_bsp {
            self.update(ids, |sample| sample.applied.extend((sample.committed == NEVER).then_some(now)));
        }
    }

    /// `clock` is the worker's before the tick.
    pub(crate) fn begin_tick(&mut self, ids: &[u64], clock: u64, now: Time) {
        if self.is_bsp {
            self.update(ids, |sample| sample.attempts.push(now));
            self.steps.entry(clock + 1).or_insert(Window { from: now, to: NEVER });
        }
    }

    /// `clock` is the worker's after the tick.
    pub(crate) fn end_tick(&mut self, ids: &[u64], clock: u64, tick: Window) {
        if self.is_bsp {
            self.update(ids, |sample| sample.step = sample.step.or(Some(clock)));
            let step = self.steps.entry(clock).or_insert(tick);
            *step = Window { from: step.from.min(tick.from), to: step.to.min(tick.to) };
        }
        self.commit(ids, tick.to);
    }

    /// A cursor or the end of an epoch says that these samples were trained.
    pub(crate) fn commit(&mut self, ids: &[u64], now: Time) {
        self.update(ids, |sample| sample.committed = sample.committed.min(now));
    }

    pub(crate) fn last_committed(&self) -> Option<u64> {
        self.samples.iter().rev().find(|(_, sample)| sample.committed != NEVER).map(|(id, _)| *id)
    }

    /// The finished BSP steps that began after `since`, the latest first.
    pub(crate) fn steps_after(&self, since: Time) -> Vec<(u64, Window)> {
        let finished =
            self.steps.iter().rev().filter(|(_, window)| window.from > since && window.to != NEVER);
        finished.map(|(step, window)| (*step, *window)).collect()
    }

    /// Checks the counts seen during `window`, or right after BSP step `step`. Returns that state.
    pub(super) fn resolve(&self, window: Window, step: Option<u64>, seen: &Seen) -> Result<Samples, String> {
        let mut resolved = Samples::new(self.is_bsp);
        let mut wrong = Vec::new();
        let unseen = Sample::UNSEEN;
        for id in self.samples.keys().chain(seen.keys()).copied().collect::<BTreeSet<u64>>() {
            let sample = self.samples.get(&id).unwrap_or(&unseen);
            let by = |times: &[Time], time| times.iter().filter(|at| **at <= time).count();
            let is_committed = sample.committed <= window.from;
            let least = by(&sample.applied, window.from).max(usize::from(is_committed));
            let most = by(&sample.attempts, window.to);
            let (least, most) = match (step, sample.step) {
                (Some(step), Some(own)) => (usize::from(own <= step), usize::from(own <= step)),
                _ if self.is_bsp => (least.min(1), most.min(1)),
                _ => (least, most),
            };
            let found = seen.get(&id).copied().unwrap_or(0.0);
            let Some(count) = (least..=most).find(|count| *count as f32 == found) else {
                wrong.push(format!("sample {id:#x} counts {found} times, expected {least} to {most}"));
                continue;
            };
            let committed = if is_committed { Time::ZERO } else { NEVER };
            let times = vec![Time::ZERO; count];
            resolved
                .samples
                .insert(id, Sample { attempts: times.clone(), applied: times, committed, step: None });
        }
        super::complain(&wrong, wrong.len() + resolved.samples.len())?;
        Ok(resolved)
    }
}
