//! A job's data partitions: who holds each one, and how far it has been consumed.
//!
//! Invariants:
//! - an offset advances in the same entry that ends the step containing those samples' gradients;
//! - a partition changes holder only when no step can still end with the previous holder's gradients.

use evershard_proto::limits::OPEN_PARTITIONS_MAX;
use evershard_proto::v1::{
    JobData, LeasePartitionReply, LeasePartitionRequest, MetaJob, MetaOutcome, MetaState, PartitionLease,
    PartitionProgress, StepContributor, WorkerIdentity, WorkerState,
};
use evershard_storage::mutants::Mutant;

use super::jobs::{live_worker, of_kind};
use super::state::{conflict, refused};

pub(super) fn holder_of(worker: &WorkerIdentity) -> StepContributor {
    StepContributor { rank: worker.rank, epoch: worker.epoch }
}

pub(super) fn is_finished(data: &JobData) -> bool {
    data.open.is_empty() && data.pass.is_none_or(|pass| data.next >= pass.partitions)
}

fn published(job: &MetaJob) -> &[StepContributor] {
    job.publication.as_ref().map_or(&[], |publication| &publication.contributors)
}

/// Whether the worker's current step may count with its predecessor's gradients, which would discard its own.
pub(super) fn repeats_step(job: &MetaJob, worker: StepContributor, clock: u64) -> bool {
    published(job).iter().any(|one| one.rank == worker.rank && *one != worker)
        || (clock < job.step && job.last_contributors.contains(&worker.rank))
}

pub(super) fn is_free(job: &MetaJob, lease: &PartitionLease) -> bool {
    lease.holder.is_none_or(|holder| {
        let worker = job.workers.get(holder.rank as usize);
        let is_live =
            worker.is_some_and(|worker| worker.epoch == holder.epoch && worker.state() == WorkerState::Live);
        !is_live && !published(job).contains(&holder)
    })
}

pub(super) fn apply_lease(state: &mut MetaState, request: &LeasePartitionRequest) -> MetaOutcome {
    let (Some(worker), Some(pass)) = (request.worker, request.pass) else {
        return refused("a partition lease needs a worker and a pass");
    };
    let job = match live_worker(state, &worker) {
        Ok((job, _)) => job,
        Err((kind, error)) => return of_kind(kind, error),
    };
    let reply = |leased, pass_finished| MetaOutcome {
        lease: Some(LeasePartitionReply { leased, pass_finished }),
        ..MetaOutcome::default()
    };
    let mut data = job.data.clone().unwrap_or_default();
    match data.pass {
        known if data.stream.is_some() => {
            return if known.is_some_and(|known| known.number >= pass.number) {
                reply(None, true)
            } else {
                conflict(format!("epoch {} cannot begin: this job trains on a stream", pass.number))
            };
        }
        Some(current) if current == pass => {}
        Some(current) if current.number > pass.number => return reply(None, true),
        Some(current) if current.number == pass.number => {
            return conflict(format!(
                "epoch {} of this job began with a different list of partitions ({} then, {} now): use the same list in the same order, or a new job",
                pass.number, current.partitions, pass.partitions
            ));
        }
        Some(current) if !is_finished(&data) => {
            return conflict(format!(
                "epoch {} cannot begin: finish epoch {} of this job first",
                pass.number, current.number
            ));
        }
        _ => data = JobData { pass: Some(pass), ..JobData::default() },
    }
    let holder = holder_of(&worker);
    if is_finished(&data) || repeats_step(job, holder, request.clock) {
        return reply(None, is_finished(&data));
    }
    let reply_was_lost =
        |lease: &PartitionLease| lease.holder == Some(holder) && !request.held.contains(&lease.partition);
    let found = data
        .open
        .iter()
        .position(reply_was_lost)
        .or_else(|| data.open.iter().position(|lease| is_free(job, lease)));
    let at = match found {
        Some(at) => at,
        None if data.next < pass.partitions && data.open.len() < OPEN_PARTITIONS_MAX => {
            data.open.push(PartitionLease { partition: data.next, ..PartitionLease::default() });
            data.next += 1;
            data.open.len() - 1
        }
        None => return reply(None, false),
    };
    let lease = &mut data.open[at];
    // A delayed duplicate of a request must not discard what its worker has staged since.
    if lease.holder.replace(holder) != Some(holder) {
        lease.pending = None;
    }
    let (partition, offset) = (lease.partition, lease.offset);
    let leased = PartitionProgress { partition, offset, ..PartitionProgress::default() };
    if let Some(job) = state.jobs.iter_mut().find(|job| job.number == worker.job) {
        job.data = Some(data);
    }
    reply(Some(leased), false)
}

/// Records a worker's progress for [`commit`]. A refusal changes nothing.
pub(super) fn stage(
    data: &mut Option<JobData>,
    holder: StepContributor,
    progress: &[PartitionProgress],
) -> Result<(), String> {
    // A seek may have overtaken the worker.
    let is_stream = data.as_ref().is_some_and(|data| data.stream.is_some());
    let is_kept = data.as_ref().and_then(|data| data.stream).is_some_and(|stream| stream.keeps_fingerprints);
    let open = data.as_mut().map_or(&mut [][..], |data| &mut data.open);
    let place = |&PartitionProgress { partition, offset, .. }| match open
        .iter()
        .position(|lease| lease.partition == partition && lease.holder == Some(holder))
    {
        Some(at) if offset >= open[at].offset || is_stream => Ok(at),
        Some(at) => {
            Err(format!("partition {partition} cannot go back from offset {} to {offset}", open[at].offset))
        }
        None => Err(format!("worker {} does not hold partition {partition}", holder.rank)),
    };
    let places = progress.iter().map(place).collect::<Result<Vec<_>, _>>()?;
    for (at, progress) in places.into_iter().zip(progress) {
        let fingerprint = progress.fingerprint.filter(|_| is_kept);
        open[at].pending = Some(PartitionProgress { fingerprint, ..*progress });
    }
    Ok(())
}

/// Ends a step: the contributors' staged progress takes effect, and any other is discarded.
pub(super) fn commit(data: &mut Option<JobData>, contributors: &[StepContributor]) {
    let Some(data) = data else { return };
    let is_stream = data.stream.is_some();
    data.open.retain_mut(|lease| match lease.pending.take() {
        Some(progress) if lease.holder.is_some_and(|holder| contributors.contains(&holder)) => {
            let is_lost = progress.finished && Mutant::ReleaseForgetsOffset.is_on();
            if progress.offset >= lease.offset && !is_lost {
                (lease.offset, lease.fingerprint) = (progress.offset, progress.fingerprint);
            }
            lease.holder.take_if(|_| progress.finished);
            is_stream || !progress.finished
        }
        _ => true,
    });
}

/// The job's position as a checkpoint stores it: committed offsets, without holders.
#[must_use]
pub fn committed(job: &MetaJob) -> Option<JobData> {
    let mut data = job.data.clone()?;
    for lease in &mut data.open {
        (lease.holder, lease.pending) = (None, None);
    }
    Some(data)
}

#[cfg(test)]
mod tests;
