//! Steps of jobs that sum their gradients (staleness 0), in the meta group's state: who has arrived, whose gradients count, when
//! a step is over.
//!
//! A worker arrives when all that it contributes is on every shard. Once all who count have arrived, the step is published, and
//! the shards may apply it. It is over when every shard has; clocks and cursors of its contributors advance in that moment, and
//! not before: who takes a rank over earlier does its batch again.
//!
//! From cluster version 7, only a decision publishes a step (`decisions`). Below it the last arrival does, while the gradients
//! are still volatile. If a contributor then dies and a shard lacks its parts, another publication of the same ranks or fewer
//! takes the place of the first, and shards can disagree. Such a step ends by these rules even if the version is raised meanwhile.
//!
//! Invariants:
//! - a step is published only when every worker that counts has arrived, and for those alone;
//! - a publication stays until its step is over, although a contributor dies;
//! - steps are over one after the other.
//!
//! Not here: leases and ranks (`jobs`), waiting (`job::steps`).

use evershard_proto::cluster_version::{CLUSTER_VERSION_DECIDED_STEPS, CLUSTER_VERSION_RESIDENT_ROWS};
use evershard_proto::limits::{CURSOR_BYTES_MAX, TABLES_MAX};
use evershard_proto::v1::{
    self, Aggregation, JobDefinition, MetaJob, MetaOutcome, MetaState, StepContributor, StepPublication,
    WorkerState,
};

use super::jobs::{counts, live_worker, of_kind, policy};
use super::partitions;
use super::state::refused;

/// Whether a job's gradients are summed over its workers before they are applied. Said by the definition, and not by its staleness:
/// jobs of builds that summed nothing go on as they began.
#[must_use]
pub fn sums_steps(definition: &JobDefinition) -> bool {
    definition.aggregation() != Aggregation::Apart
}

/// The same, of a job.
pub fn job_sums_steps(job: &MetaJob) -> bool {
    job.definition.as_ref().is_some_and(sums_steps)
}

/// How far a commit advances its job's clock.
#[must_use]
pub fn steps_of(span: Option<&v1::Span>) -> u64 {
    span.map_or(1, |span| span.steps.max(1))
}

/// Checks the span of an arrival at `step`, before it is logged. Replicas of an older build would take it for a single step.
///
/// # Errors
/// What is wrong with it.
pub fn check_span(cluster_version: u32, step: u64, span: Option<&v1::Span>) -> Result<(), String> {
    let Some(span) = span else { return Ok(()) };
    if cluster_version < CLUSTER_VERSION_RESIDENT_ROWS {
        return Err(format!("a span needs cluster version {CLUSTER_VERSION_RESIDENT_ROWS}"));
    }
    let end = step.checked_add(span.steps).filter(|end| step < *end && *end < u64::MAX);
    let Some(end) = end else { return Err(format!("a span cannot have {} steps", span.steps)) };
    let is_inside =
        |table: &v1::TrainedSteps| step <= table.first && table.first <= table.last && table.last < end;
    if span.tables.len() > TABLES_MAX || !span.tables.iter().all(is_inside) {
        return Err("a span names too many tables, or steps that it does not have".to_owned());
    }
    Ok(())
}

/// How many contributors of a publication still have their ranks.
fn holding(job: &MetaJob, publication: &StepPublication) -> usize {
    let holds = |one: &&StepContributor| {
        let worker = job.workers.get(one.rank as usize);
        worker.is_some_and(|worker| worker.epoch == one.epoch && worker.state() == WorkerState::Live)
    };
    publication.contributors.iter().filter(holds).count()
}

/// Whether a contributor of what is published is dead or was replaced: only then can a step be stuck for good.
#[must_use]
pub fn lacks_contributors(job: &MetaJob) -> bool {
    job.publication.as_ref().is_some_and(|known| holding(job, known) < known.contributors.len())
}

/// The job's publication, if it was made on arrival and the shards apply it from their buffers.
#[must_use]
pub fn undecided_publication(job: &MetaJob) -> Option<&StepPublication> {
    job.publication.as_ref().filter(|_| job.ballot == 0)
}

/// Whether the job's current step ends with a decision.
#[must_use]
pub fn needs_decision(cluster_version: u32, job: &MetaJob) -> bool {
    cluster_version >= CLUSTER_VERSION_DECIDED_STEPS && undecided_publication(job).is_none()
}

/// Publishes a step that needs no decision if everybody is there. With something published already: only if a contributor of it
/// is gone, and either all of them are or the step is `stuck`.
pub(super) fn publish_on_arrival(cluster_version: u32, job: &mut MetaJob, stuck: bool) {
    let Some(definition) = job.definition.clone() else { return };
    if needs_decision(cluster_version, job) || !sums_steps(&definition) || !job.aborted.is_empty() {
        return;
    }
    let policy = policy(job);
    let mut former: Vec<u32> = Vec::new();
    if let Some(publication) = &job.publication {
        let holding = holding(job, publication);
        if holding == publication.contributors.len() || (holding > 0 && !stuck) {
            return;
        }
        former = publication.contributors.iter().map(|one| one.rank).collect();
        let may_come =
            |rank: &u32| job.workers.get(*rank as usize).is_some_and(|worker| counts(worker, policy));
        if !former.iter().any(may_come) {
            // Nobody of them is left or waited for.
            former.clear();
        }
    }
    let is_eligible = |rank: u32| former.is_empty() || former.contains(&rank);
    let ranks = || (0..).zip(&job.workers).filter(|(rank, _)| is_eligible(*rank));
    // From the end, because a batch of arrivals is sorted by rank.
    if job
        .workers
        .iter()
        .enumerate()
        .rev()
        .any(|(rank, worker)| is_eligible(rank as u32) && counts(worker, policy) && !worker.arrived)
    {
        return;
    }
    let contributors: Vec<StepContributor> = ranks()
        .filter(|(_, worker)| worker.state() == WorkerState::Live && worker.arrived)
        .map(|(rank, worker)| StepContributor { rank, epoch: worker.epoch })
        .collect();
    if !contributors.is_empty() {
        publish(job, contributors);
    }
}

pub(super) fn publish(job: &mut MetaJob, contributors: Vec<StepContributor>) {
    job.publications += 1;
    job.publication = Some(publication_of(job, contributors));
}

/// The job's current step with these contributors.
#[must_use]
pub fn publication_of(job: &MetaJob, contributors: Vec<StepContributor>) -> StepPublication {
    let aggregation = job.definition.as_ref().map_or(0, |definition| definition.aggregation);
    let bf16_sums = job.definition.as_ref().is_some_and(|definition| definition.bf16_sums);
    let (step, number) = (job.step, job.publications);
    StepPublication { job: job.number, step, number, contributors, aggregation, bf16_sums }
}

pub(super) fn apply_arrive(state: &mut MetaState, arrive: v1::RecordArrival) -> MetaOutcome {
    let Some(identity) = arrive.worker else { return refused("an arrival without a worker") };
    if let Err((kind, error)) = live_worker(state, &identity) {
        return of_kind(kind, error);
    }
    if arrive.cursor.len() > CURSOR_BYTES_MAX {
        return refused(format!(
            "a cursor has at most {CURSOR_BYTES_MAX} bytes, not {}",
            arrive.cursor.len()
        ));
    }
    let Some(job) = state.jobs.numbered_mut(identity.job) else {
        return refused("the job no longer exists");
    };
    if !job_sums_steps(job) {
        return refused("the job does not use synchronous (BSP) steps: end them with Tick");
    }
    if arrive.step > job.step {
        let (rank, step, at) = (identity.rank, arrive.step, job.step);
        return refused(format!("worker {rank} arrives at step {step}; its job is at {at}"));
    }
    if arrive.step < job.step || (job.publication.is_some() && job.ballot != 0) {
        // A call whose answer was lost, or who came too late for it.
        return MetaOutcome::default();
    }
    let worker = &mut job.workers[identity.rank as usize];
    if !worker.arrived {
        if let Err(refusal) =
            partitions::stage(&mut job.data, partitions::holder_of(&identity), &arrive.progress)
        {
            return refused(refusal);
        }
        worker.arrived = true;
        worker.arriving_cursor = arrive.cursor;
        worker.arriving_span = arrive.span;
    }
    publish_on_arrival(state.cluster_version, job, arrive.stuck);
    MetaOutcome::default()
}

pub(super) fn apply_arrivals(state: &mut MetaState, arrivals: Vec<v1::RecordArrival>) -> MetaOutcome {
    let mut outcomes = arrivals.into_iter().map(|arrival| apply_arrive(state, arrival));
    outcomes.find(|outcome| !outcome.error.is_empty()).unwrap_or_default()
}

/// How many more arrivals the step can expect. A worker at a barrier that `rank` skipped waits for that arrival first.
pub fn expected_arrivals(job: &MetaJob, rank: u32) -> usize {
    let policy = policy(job);
    let barriers = job.workers.get(rank as usize).map_or(0, |own| own.barriers_in_step);
    job.workers
        .iter()
        .filter(|worker| counts(worker, policy) && !worker.arrived && worker.barriers_in_step <= barriers)
        .count()
}

pub(super) fn apply_step_done(state: &mut MetaState, done: &v1::RecordStepDone) -> MetaOutcome {
    let is_done =
        |one: &v1::StepDecision| (one.job, one.step, one.ballot) == (done.job, done.step, done.ballot);
    let steps = steps_of(state.decisions.iter().find(|one| is_done(one)).and_then(|one| one.span.as_ref()));
    state.decisions.retain(|one| !is_done(one));
    let Some(job) = state.jobs.numbered_mut(done.job) else {
        return MetaOutcome::default();
    };
    if done.step < job.step {
        return MetaOutcome::default();
    }
    let Some(publication) =
        job.publication.take_if(|known| (known.step, job.ballot) == (done.step, done.ballot))
    else {
        return refused(format!("step {} was not published: its job is at {}", done.step, job.step));
    };
    partitions::commit(&mut job.data, &publication.contributors);
    job.step = job.step.saturating_add(steps);
    let step = job.step;
    for one in &publication.contributors {
        super::local_state::forget_unkept(job, one.rank, one.epoch);
        if let Some(worker) = job.workers.get_mut(one.rank as usize) {
            worker.cursor = std::mem::take(&mut worker.arriving_cursor);
            worker.barriers_in_step = 0;
            worker.clock = step;
        }
    }
    for worker in &mut job.workers {
        worker.arrived = false;
        worker.is_awaited = false;
        worker.arriving_cursor.clear();
        worker.arriving_span = None;
        if worker.state() == WorkerState::Live {
            worker.clock = step;
        }
    }
    job.last_contributors = publication.contributors.iter().map(|one| one.rank).collect();
    MetaOutcome::default()
}

#[cfg(test)]
mod tests;
