//! When a scheduled checkpoint that failed is tried again.

use std::time::{Duration, Instant};

use evershard_meta::namespaces;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{MetaState, WorkerState};

use crate::job::Holds;

/// The shortest delay after a failure.
const AGAIN_AFTER: Duration = Duration::from_secs(15);
/// How often to check whether workers are paused.
const LOOK_AT_HOLDS_EVERY: Duration = Duration::from_millis(100);
/// Workers that a failed attempt paused for a time t then train for this many t. Time spent on a slow target does not count.
const REST: u32 = 10;

/// A failed attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retry {
    failed_at: Instant,
    held: Duration,
}

impl Retry {
    pub(super) fn after(failed_at: Instant, held: Duration) -> Self {
        Self { failed_at, held }
    }

    /// The rest protects live workers. Without any, it would only leave the job's last steps unsaved for longer.
    pub(super) fn is_due(self, state: &MetaState, scope: &Scope, now: Instant) -> bool {
        let mut workers = namespaces::jobs(state, scope).flat_map(|job| &job.workers);
        let is_training = workers.any(|worker| worker.state() == WorkerState::Live);
        let rest = if is_training { self.held * REST } else { Duration::ZERO };
        now >= self.failed_at + AGAIN_AFTER.max(rest)
    }
}

/// Returns the result of `work`, and for how long the scope's workers were paused meanwhile.
pub(super) async fn with_time_held<T>(
    holds: &Holds,
    scope: &Scope,
    work: impl Future<Output = T>,
) -> (T, Duration) {
    let mut work = std::pin::pin!(work);
    let (mut held, mut looked_at) = (Duration::ZERO, Instant::now());
    loop {
        tokio::select! {
            done = &mut work => return (done, held),
            () = tokio::time::sleep(LOOK_AT_HOLDS_EVERY) => {}
        }
        if holds.is_held(scope) {
            held += looked_at.elapsed();
        }
        looked_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{MetaJob, MetaWorker};

    use super::*;

    #[test]
    fn only_live_workers_delay_a_retry_beyond_the_minimum() {
        let start = Instant::now();
        let is_due = |worker: WorkerState, after_s: u64| {
            let workers = vec![MetaWorker { state: worker.into(), ..MetaWorker::default() }];
            let state = MetaState {
                jobs: vec![MetaJob { workers, ..MetaJob::default() }].into(),
                ..MetaState::default()
            };
            let now = start + Duration::from_secs(after_s);
            Retry::after(start, Duration::from_secs(10)).is_due(&state, &Scope::all(), now)
        };
        assert!(!is_due(WorkerState::Live, 99) && is_due(WorkerState::Live, 100));
        for worker in [WorkerState::Absent, WorkerState::Dead, WorkerState::Done] {
            assert!(!is_due(worker, 14) && is_due(worker, 15), "{worker:?}");
        }
    }

    #[tokio::test]
    async fn a_slow_target_takes_no_time_of_the_workers() {
        // Many short waits: however late this thread has its turn, there is a look in between.
        let slow = async || {
            for _ in 0..30 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let holds = Holds::default();
        assert_eq!(with_time_held(&holds, &Scope::all(), slow()).await.1, Duration::ZERO);
        let holding = async {
            let _held = holds.begin(&Scope::all(), "test").expect("nothing is held");
            slow().await;
        };
        assert!(with_time_held(&holds, &Scope::all(), holding).await.1 >= LOOK_AT_HOLDS_EVERY);
    }
}
