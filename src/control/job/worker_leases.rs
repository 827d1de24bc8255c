//! When the meta leader last heard of each worker, and whose lease has ended.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use evershard_meta::lease::lease_ms;
use evershard_proto::v1::{MetaState, WorkerIdentity, WorkerState};
use parking_lot::Mutex;

/// When each worker was last heard of, on the meta leader.
#[derive(Debug, Default)]
pub(crate) struct WorkerLeases {
    heard: Mutex<Heard>,
}

#[derive(Debug, Default)]
struct Heard {
    term: u64,
    at: HashMap<(u64, u32), (u64, Instant)>,
}

impl WorkerLeases {
    /// Hears of a worker in the meta leader's term `term`.
    pub(crate) fn renew(&self, term: u64, worker: &WorkerIdentity) {
        let mut heard = self.heard.lock();
        heard.enter(term);
        heard.at.insert((worker.job, worker.rank), (worker.epoch, Instant::now()));
    }

    /// The live workers of `state` that were not heard of for their lease; one seen for the first time in this term is
    /// heard of now.
    pub(super) fn expired(&self, term: u64, state: &MetaState) -> Vec<WorkerIdentity> {
        let now = Instant::now();
        let mut heard = self.heard.lock();
        heard.enter(term);
        let mut live = HashMap::new();
        let mut expired = Vec::new();
        for job in &state.jobs {
            for (rank, worker) in (0..).zip(&job.workers).filter(|(_, w)| w.state() == WorkerState::Live) {
                let key = (job.number, rank);
                // An earlier incarnation may have been heard of last.
                let known = heard.at.get(&key).filter(|(epoch, _)| *epoch == worker.epoch);
                let at = known.map_or(now, |(_, at)| *at);
                live.insert(key, (worker.epoch, at));
                if now.duration_since(at) > Duration::from_millis(lease_ms(job, worker).into()) {
                    expired.push(WorkerIdentity { job: job.number, rank, epoch: worker.epoch });
                }
            }
        }
        // What is remembered is bounded by the workers there are.
        heard.at = live;
        expired
    }
}

impl Heard {
    fn enter(&mut self, term: u64) {
        if self.term != term {
            *self = Heard { term, at: HashMap::new() };
        }
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{self, JobDefinition};

    use super::*;

    fn state(lease_ms: u32, epoch: u64) -> MetaState {
        let worker =
            |epoch, state: WorkerState| v1::MetaWorker { epoch, state: state.into(), ..Default::default() };
        let workers = vec![worker(epoch, WorkerState::Live), worker(9, WorkerState::Dead)];
        let definition = JobDefinition { lease_ms, ..Default::default() };
        let job = v1::MetaJob { number: 1, definition: Some(definition), workers, ..Default::default() };
        MetaState { jobs: vec![job].into(), ..Default::default() }
    }

    #[test]
    fn a_worker_dies_when_its_incarnation_was_not_heard_of_in_this_term() {
        let leases = WorkerLeases::default();
        let worker = |epoch| WorkerIdentity { job: 1, rank: 0, epoch };
        leases.renew(3, &worker(5));
        std::thread::sleep(Duration::from_millis(3));
        assert_eq!(leases.expired(3, &state(1, 5)), [worker(5)]);
        assert!(leases.expired(3, &state(60_000, 5)).is_empty());
        assert!(leases.expired(3, &state(1, 6)).is_empty(), "a new incarnation is heard of now");
        assert!(leases.expired(4, &state(0, 6)).is_empty(), "a new term knows nobody");
        assert!(leases.expired(4, &MetaState::default()).is_empty());
        assert!(leases.heard.lock().at.is_empty(), "who is gone is not remembered");
    }
}
