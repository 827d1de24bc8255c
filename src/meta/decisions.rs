//! Deciding a BSP step: its sums are durable for all shards before any shard applies it.
//!
//! The meta leader has every shard sum the parts of the same contributors. A shard returns a small sum, which becomes part of
//! the decision, and logs a large one as prepared. After the decision, the step needs no worker and no volatile state. Before
//! it, no row has changed, so the step can be attempted again with other contributors.
//!
//! Ballots order the attempts. A node uses its ballot at most once per step, and claims another after any failure.
//!
//! The records of a span are decided in the same way. The shards log them without a sum, and the decision has the span.
//!
//! Invariants:
//! - only the job's latest ballot can be decided, so a sum that a later attempt has replaced is never needed;
//! - the ballot does not change while a step is decided, so its prepared sums are neither replaced nor discarded;
//! - a decision stays until every shard has applied it, or a restore replaces the shards.

use evershard_model::Hold;
use evershard_proto::cluster_version::CLUSTER_VERSION_DECIDED_STEPS;
use evershard_proto::v1::{
    DeadWorkerPolicy, DecideStep, MetaJob, MetaOutcome, MetaState, MetaWorker, ShardSum, StepContributor,
    StepDecision, WorkerState,
};

use super::jobs::{counts, policy};
use super::state::refused;
use super::steps::{apply_arrivals, job_sums_steps, publish, undecided_publication};

/// The workers whose gradients make the job's step, once all who count have arrived. `is_arriving` names further ranks whose
/// arrival is about to be logged.
pub fn contributors(job: &MetaJob, is_arriving: impl Fn(u32) -> bool) -> Option<Vec<StepContributor>> {
    let policy = policy(job);
    let counting = (0..).zip(&job.workers).filter(|(_, worker)| counts(worker, policy));
    let arrived = counting.map(|(rank, worker)| {
        let has_arrived = worker.state() == WorkerState::Live && (worker.arrived || is_arriving(rank));
        has_arrived.then_some(StepContributor { rank, epoch: worker.epoch })
    });
    arrived.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty() && job.aborted.is_empty())
}

/// All workers of a job, by rank, if they are live and no step can be decided without one of them.
#[must_use]
pub fn certain_contributors(job: &MetaJob) -> Option<Vec<StepContributor>> {
    let needs_all = job.workers.len() == 1 || policy(job) != DeadWorkerPolicy::Continue;
    let is_decided = job_sums_steps(job) && undecided_publication(job).is_none();
    contributors(job, |_| true).filter(|all| needs_all && is_decided && all.len() == job.workers.len())
}

/// The sum that a decision holds for the shard that has `key`.
#[must_use]
pub fn sum_for(decision: &StepDecision, key: u64) -> Option<&ShardSum> {
    decision.sums.iter().find(|sum| (sum.first_key..=sum.last_key).contains(&key))
}

/// Whether no shard will ever need a sum that it prepared for a job under `ballot`. Safe to ask of a stale state.
#[must_use]
pub fn is_abandoned(state: &MetaState, job: u64, ballot: u64) -> bool {
    ballot <= state.last_ballot
        && state.jobs.numbered(job).is_none_or(|job| job.ballot != ballot)
        && state.decisions.iter().all(|decision| decision.ballot != ballot)
}

/// Whether a worker has lost its rank or left, so that its hold on tables must end. Safe to ask of a stale state.
#[must_use]
pub fn is_holder_gone(state: &MetaState, hold: Hold) -> bool {
    let Some(job) = state.jobs.numbered(hold.job) else { return hold.job <= state.next_job };
    let is_gone = |worker: &MetaWorker| {
        worker.epoch > hold.epoch || (worker.epoch == hold.epoch && worker.state() != WorkerState::Live)
    };
    job.workers.get(hold.rank as usize).map_or(hold.epoch <= job.next_epoch, is_gone)
}

pub(super) fn apply_claim(state: &mut MetaState, number: u64) -> MetaOutcome {
    let job = state.jobs.numbered_mut(number).filter(|job| job_sums_steps(job));
    match job {
        Some(job) if job.publication.is_none() && state.cluster_version >= CLUSTER_VERSION_DECIDED_STEPS => {
            state.last_ballot += 1;
            job.ballot = state.last_ballot;
            MetaOutcome { ballot: job.ballot, ..MetaOutcome::default() }
        }
        _ => refused(format!("job number {number} has no step to decide")),
    }
}

pub(super) fn apply_decide(state: &mut MetaState, decide: DecideStep) -> MetaOutcome {
    let DecideStep { decision, contributors: prepared, arrivals } = decide;
    let decision = decision.unwrap_or_default();
    let is_current = |job: &MetaJob| (job.step, job.ballot) == (decision.step, decision.ballot);
    let at = state.jobs.position_of(decision.job).filter(|at| is_current(&state.jobs[*at]));
    let Some(at) = at.filter(|_| decision.ballot != 0) else {
        return refused(format!("ballot {} of step {} is out of date", decision.ballot, decision.step));
    };
    if state.jobs[at].publication.is_some() {
        // A retry.
        return MetaOutcome::default();
    }
    let arrived = apply_arrivals(state, arrivals);
    if !arrived.error.is_empty() {
        return arrived;
    }
    let job = &mut state.jobs[at];
    if contributors(job, |_| false).as_ref() != Some(&prepared) {
        return refused(format!("the workers of step {} changed while it was prepared", decision.step));
    }
    if prepared.iter().any(|one| job.workers[one.rank as usize].arriving_span != decision.span) {
        return refused(format!("the workers of step {} have not all made the same span", decision.step));
    }
    // One worker has the records of all, so the clock must not advance without it.
    let ranks = job.definition.as_ref().map_or(0, |definition| definition.workers as usize);
    if decision.span.is_some() && prepared.len() != ranks {
        return refused(format!("a worker has left before the span at step {} was committed", decision.step));
    }
    publish(job, prepared);
    state.decisions.push(decision);
    MetaOutcome::default()
}

#[cfg(test)]
mod tests;
