//! Notices jobs whose workers keep their leases but end no step, on the meta leader. A new leader starts over.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::{bookkeeping, jobs, local_state};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::job_state::JobState;
use evershard_proto::v1::{JobDescription, JobProblem, MetaJob, WorkerState};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::streams::Streams;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A job is stalled after this long without a step, or after this many times its last step's duration if that is longer.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const STALLED_STEPS: u32 = 5;
/// Workers that a problem names.
const NAMED_MAX: usize = 3;

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// The sums of the workers' epochs and clocks.
    position: (u64, u64),
    since: Instant,
    step: Duration,
}

impl Progress {
    fn after(before: Option<Progress>, position: (u64, u64), now: Instant) -> Progress {
        match before {
            Some(before) if before.position == position => before,
            Some(before) if before.position.0 == position.0 => {
                Progress { position, since: now, step: now - before.since }
            }
            _ => Progress { position, since: now, step: Duration::ZERO },
        }
    }

    fn stalled_for(self, now: Instant) -> Option<Duration> {
        Some(now - self.since).filter(|idle| *idle >= STALLED_AFTER.max(self.step * STALLED_STEPS))
    }
}

#[derive(new)]
pub struct Stalls {
    view: Arc<MetaView>,
    streams: Arc<Streams>,
    /// By job, in milliseconds.
    #[new(default)]
    stalled: Mutex<HashMap<u64, u64>>,
}

impl Stalls {
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut seen = HashMap::new();
        while sleep_unless(&stop, POLL_INTERVAL).await {
            seen = self.poll(&seen);
        }
    }

    fn poll(&self, before: &HashMap<u64, Progress>) -> HashMap<u64, Progress> {
        let (state, leads, now) = (self.view.meta_state(), self.view.leads_meta(), Instant::now());
        let (mut seen, mut stalled) = (HashMap::new(), HashMap::new());
        for job in state.jobs.iter().filter(|job| leads && state_of(job, 0) == Some(JobState::Running)) {
            let position = job.workers.iter().fold((0_u64, 0_u64), |(epochs, clocks), worker| {
                (epochs.wrapping_add(worker.epoch), clocks.wrapping_add(worker.clock))
            });
            let mut progress = Progress::after(before.get(&job.number).copied(), position, now);
            match progress.stalled_for(now) {
                Some(_) if self.awaits_events(job) => progress.since = now,
                idle => stalled.extend(idle.map(|idle| (job.number, idle.as_millis() as u64))),
            }
            seen.insert(job.number, progress);
        }
        *self.stalled.lock() = stalled;
        seen
    }

    /// A stream ends no steps without events.
    fn awaits_events(&self, job: &MetaJob) -> bool {
        let mut described = jobs::describe(job, false);
        self.streams.annotate(&mut described);
        job.data.as_ref().is_some_and(|data| data.stream.is_some()) && described.ready_lag().unwrap_or(0) == 0
    }

    fn stalled_ms(&self, job: u64) -> u64 {
        self.stalled.lock().get(&job).copied().unwrap_or(0)
    }

    pub fn annotate(&self, job: &mut JobDescription) {
        job.stalled_ms = self.stalled_ms(job.number);
    }

    /// The stalled and the dead jobs.
    pub fn problems(&self) -> Vec<JobProblem> {
        let (state, leads) = (self.view.meta_state(), self.view.leads_meta());
        let problem = |job: &MetaJob| {
            let stalled_ms = self.stalled_ms(job.number);
            let found =
                state_of(job, stalled_ms).filter(|it| matches!(it, JobState::Stalled | JobState::Dead))?;
            let suspects = (0_u32..).zip(&job.workers).filter(|(rank, worker)| match worker.state() {
                WorkerState::Live => jobs::waits_for(job, *rank).is_empty(),
                WorkerState::Absent => found == JobState::Stalled,
                WorkerState::Dead => true,
                WorkerState::Done => false,
            });
            let workers = suspects.take(NAMED_MAX).map(|(rank, worker)| match worker.name.as_str() {
                "" => format!("worker {rank}"),
                name => format!("worker {rank} ({name})"),
            });
            Some(JobProblem {
                job: jobs::name_of(job).to_owned(),
                stalled_ms: if found == JobState::Stalled { stalled_ms } else { 0 },
                workers: workers.collect(),
                is_incomplete: local_state::is_stranded(job),
            })
        };
        state.jobs.iter().filter(|_| leads).filter_map(problem).collect()
    }
}

/// `None` for the jobs that the tools use as locks.
fn state_of(job: &MetaJob, stalled_ms: u64) -> Option<JobState> {
    let workers = Vec::from_iter(job.workers.iter().map(|worker| worker.state()));
    (!bookkeeping::has(jobs::name_of(job)))
        .then(|| JobState::new(&workers, !job.aborted.is_empty(), stalled_ms > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_measured_against_the_last_step_of_the_same_workers() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let stalls_at = |position| {
            let progress = Progress::after(Some(Progress::after(None, (1, 0), at(0))), position, at(20));
            (20..200).find(|seconds| progress.stalled_for(at(*seconds)).is_some())
        };
        assert_eq!([(1, 0), (1, 1), (2, 0)].map(stalls_at), [Some(30), Some(120), Some(50)]);
    }
}
