//! Says which jobs make no progress, and which workers hold them up, on the meta leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::{bookkeeping, jobs, local_state};
use evershard_node::replica::MetaView;
use evershard_proto::job_state::JobState;
use evershard_proto::v1::run_problem::Kind;
use evershard_proto::v1::{
    Delay, JobDescription, JobProblem, MetaJob, RunProblem, WorkerIdentity, WorkerReport, WorkerState,
};
use parking_lot::Mutex;

use super::delays::{self, Pace};
use super::history::{Histories, Pulse};

/// Workers that a problem names.
const NAMED_MAX: usize = 3;

/// By rank: the worker's epoch, its report, and when that came.
type Reports = HashMap<u32, (u64, Pace, Instant)>;

#[derive(new)]
pub struct Stalls {
    view: Arc<MetaView>,
    histories: Arc<Histories>,
    /// By job.
    #[new(default)]
    reports: Mutex<HashMap<u64, Reports>>,
}

impl Stalls {
    /// Takes the report of a live worker.
    pub fn report(&self, worker: &WorkerIdentity, report: &WorkerReport) {
        let (pace, mut reports) =
            (Pace { progress: report.progress, busy_us: report.busy_us }, self.reports.lock());
        let pace = if report.end.is_empty() { pace } else { Pace::default() };
        if !reports.contains_key(&worker.job) {
            if pace == Pace::default() {
                return;
            }
            let state = self.view.meta_state();
            reports.retain(|job, _| state.jobs.numbered(*job).is_some());
        }
        reports.entry(worker.job).or_default().insert(worker.rank, (worker.epoch, pace, Instant::now()));
    }

    /// By rank. Empty unless the job's live workers report their pace. Nobody is blamed while a rank is missing.
    fn delays(&self, job: &MetaJob, pulse: &Pulse) -> (Vec<Pace>, Vec<Delay>) {
        let all = self.reports.lock();
        let Some((reports, definition)) = all.get(&job.number).zip(job.definition.as_ref()) else {
            return Default::default();
        };
        let lease = Duration::from_millis(definition.lease_ms.into());
        let paces = Vec::from_iter((0..definition.workers).zip(&job.workers).map(|(rank, worker)| {
            let (epoch, pace, at) = reports.get(&rank)?;
            (worker.state() == WorkerState::Live && *epoch == worker.epoch && at.elapsed() < lease)
                .then_some(*pace)
        }));
        if paces.iter().flatten().all(|pace| *pace == Pace::default()) {
            return Default::default();
        }
        let paces = paces
            .iter()
            .copied()
            .collect::<Option<_>>()
            .unwrap_or_else(|| vec![Pace::default(); paces.len()]);
        let delays = delays::judge(&paces, pulse.stalled_ms > 0, pulse.step_ms);
        (paces, delays)
    }

    pub fn annotate(&self, described: &mut JobDescription) {
        let state = self.view.meta_state();
        let job = state.jobs.numbered(described.number);
        let Some(job) = job.filter(|job| state_of(job, 0) == Some(JobState::Running)) else { return };
        let pulse = self.histories.pulse(job);
        let (paces, delays) = self.delays(job, &pulse);
        let blamed = Vec::from_iter(
            (0..).zip(&delays).filter(|(_, delay)| **delay != Delay::None).map(|(rank, _)| rank),
        );
        described.stalled_ms = pulse.stalled_ms;
        for ((worker, pace), delay) in described.workers.iter_mut().zip(paces).zip(delays) {
            (worker.busy_us, worker.delay) = (pace.busy_us, delay.into());
            if delay == Delay::None && !blamed.is_empty() {
                worker.waits_for.clone_from(&blamed);
            }
        }
    }

    /// The stalled and the dead jobs, and the runs that crash, diverge or have a slow rank.
    pub fn problems(&self) -> (Vec<JobProblem>, Vec<RunProblem>) {
        let (state, leads) = (self.view.meta_state(), self.view.leads_meta());
        let (mut of_jobs, mut of_runs) = (Vec::new(), Vec::new());
        for job in state.jobs.iter().filter(|_| leads) {
            let pulse = self.histories.pulse(job);
            let (paces, delays) = self.delays(job, &pulse);
            // A crash loop or a divergence explains the stall.
            of_jobs.extend(job_problem(
                job,
                if pulse.trouble.is_some() { 0 } else { pulse.stalled_ms },
                &delays,
            ));
            if let Some((kind, detail)) = trouble(&pulse).or_else(|| slow_ranks(job, &paces, &delays)) {
                let has_stopped = pulse.trouble.as_ref().is_some_and(|history| !history.is_going_on());
                let job = jobs::name_of(job).to_owned();
                of_runs.push(RunProblem { kind: kind.into(), job, detail, has_stopped });
            }
        }
        (of_jobs, of_runs)
    }
}

fn worker_name(job: &MetaJob, rank: usize) -> String {
    match job.workers[rank].name.as_str() {
        "" => format!("worker {rank}"),
        name => format!("worker {rank} ({})", name.escape_debug()),
    }
}

fn job_problem(job: &MetaJob, stalled_ms: u64, delays: &[Delay]) -> Option<JobProblem> {
    let found = state_of(job, stalled_ms).filter(|it| matches!(it, JobState::Stalled | JobState::Dead))?;
    let suspects = (0..job.workers.len()).filter(|rank| match job.workers[*rank].state() {
        WorkerState::Live if delays.is_empty() => jobs::waits_for(job, *rank as u32).is_empty(),
        WorkerState::Live => delays.get(*rank) == Some(&Delay::Hung),
        WorkerState::Absent => found == JobState::Stalled,
        WorkerState::Dead => true,
        WorkerState::Done => false,
    });
    Some(JobProblem {
        job: jobs::name_of(job).to_owned(),
        stalled_ms: if found == JobState::Stalled { stalled_ms } else { 0 },
        workers: suspects.take(NAMED_MAX).map(|rank| worker_name(job, rank)).collect(),
        is_incomplete: local_state::is_stranded(job),
    })
}

/// Without the text of exceptions, because findings also go to logs and alerts.
fn trouble(pulse: &Pulse) -> Option<(Kind, String)> {
    let history = pulse.trouble.as_ref()?;
    let (kind, step) = (history.problem()?, history.starts.last()?.end_step);
    let detail = match kind {
        Kind::CrashLoop => format!("{} starts in a row have failed at step {step}", history.failed_starts),
        _ => format!(
            "it has read at least {} batches without a step since step {step}",
            history.skipped_batches
        ),
    };
    Some((kind, detail))
}

fn slow_ranks(job: &MetaJob, paces: &[Pace], delays: &[Delay]) -> Option<(Kind, String)> {
    let slow = (0..delays.len()).filter(|rank| delays[*rank] == Delay::Slow).take(NAMED_MAX);
    let slow = Vec::from_iter(
        slow.map(|rank| format!("{} takes {} ms", worker_name(job, rank), paces[rank].busy_us / 1000)),
    );
    let usual = delays::median_busy_us(paces).div_ceil(1000);
    (!slow.is_empty())
        .then(|| (Kind::SlowRank, format!("{} per step, and the others {usual} ms", slow.join(", "))))
}

/// `None` for the jobs that the tools use as locks.
fn state_of(job: &MetaJob, stalled_ms: u64) -> Option<JobState> {
    let workers = Vec::from_iter(job.workers.iter().map(|worker| worker.state()));
    (!bookkeeping::has(jobs::name_of(job)))
        .then(|| JobState::new(&workers, !job.aborted.is_empty(), stalled_ms > 0))
}
