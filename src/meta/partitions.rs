//! A job's data partitions: who holds each one, and how far it has been consumed.
//!
//! Invariants:
//! - an offset advances in the same entry that ends the step containing those samples' gradients;
//! - a partition changes holder only when no step can still end with the previous holder's gradients.

use std::collections::BTreeSet;

use evershard_proto::limits::OPEN_PARTITIONS_MAX;
use evershard_proto::v1::{
    JobData, LeasePartitionReply, LeasePartitionRequest, MetaJob, MetaOutcome, MetaState, PartitionLease,
    PartitionProgress, StepContributor, WorkerIdentity, WorkerState,
};
use evershard_storage::mutants::Mutant;
use prost::Message;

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

pub(super) fn is_free(job: &MetaJob, holder: Option<StepContributor>) -> bool {
    holder.is_none_or(|holder| {
        let worker = job.workers.get(holder.rank as usize);
        let is_live =
            worker.is_some_and(|worker| worker.epoch == holder.epoch && worker.state() == WorkerState::Live);
        !is_live && !published(job).contains(&holder)
    })
}

/// The numbers of the partitions that a worker may lease.
pub(super) fn free<'a>(job: &'a MetaJob, data: &'a JobData) -> impl Iterator<Item = u32> {
    data.open
        .holders()
        .filter(move |holder| is_free(job, *holder))
        .flat_map(move |holder| data.open.held_by(holder))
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
    let held = BTreeSet::from_iter(&request.held);
    let reply_was_lost = data.open.held_by(Some(holder)).find(|number| !held.contains(number));
    let found = reply_was_lost.or_else(|| free(job, &data).min());
    let partition = match found {
        Some(partition) => partition,
        None if data.next < pass.partitions && data.open.len() < OPEN_PARTITIONS_MAX => {
            data.open.push(PartitionLease { partition: data.next, ..PartitionLease::default() });
            data.next += 1;
            data.next - 1
        }
        None => return reply(None, false),
    };
    // A delayed duplicate of a request must not discard what its worker has staged since.
    data.open.update(partition, |lease| {
        if lease.holder.replace(holder) != Some(holder) {
            lease.pending = None;
        }
    });
    let offset = data.open.numbered(partition).map_or(0, |lease| lease.offset);
    let leased = PartitionProgress { partition, offset, ..PartitionProgress::default() };
    if let Some(job) = state.jobs.numbered_mut(worker.job) {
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
    for &PartitionProgress { partition, offset, .. } in progress {
        let lease = data.as_ref().and_then(|data| data.open.numbered(partition));
        let Some(lease) = lease.filter(|lease| lease.holder == Some(holder)) else {
            return Err(format!("worker {} does not hold partition {partition}", holder.rank));
        };
        if offset < lease.offset && !is_stream {
            return Err(format!(
                "partition {partition} cannot go back from offset {} to {offset}",
                lease.offset
            ));
        }
    }
    let Some(data) = data else { return Ok(()) };
    for progress in progress {
        let pending =
            PartitionProgress { fingerprint: progress.fingerprint.filter(|_| is_kept), ..*progress };
        data.open.update(progress.partition, |lease| lease.pending = Some(pending));
    }
    Ok(())
}

/// Ends a step: the contributors' staged progress takes effect, and any other is discarded.
pub(super) fn commit(data: &mut Option<JobData>, contributors: &[StepContributor]) {
    let Some(data) = data else { return };
    for number in data.open.pending() {
        let mut is_finished = false;
        data.open.update(number, |lease| {
            let counts = lease.holder.is_some_and(|holder| contributors.contains(&holder));
            let Some(progress) = lease.pending.take().filter(|_| counts) else { return };
            let is_lost = progress.finished && Mutant::ReleaseForgetsOffset.is_on();
            if progress.offset >= lease.offset && !is_lost {
                (lease.offset, lease.fingerprint) = (progress.offset, progress.fingerprint);
            }
            lease.holder.take_if(|_| progress.finished);
            is_finished = progress.finished;
        });
        if is_finished && data.stream.is_none() {
            data.open.remove(number);
        }
    }
}

/// The job's position as a checkpoint stores it: a `JobData` with committed offsets, without holders.
#[must_use]
pub fn encode_committed(job: &MetaJob) -> Vec<u8> {
    let JobData { pass, next, open, stream, forgotten } = job.data.clone().unwrap_or_default();
    // Field by field, because changing every lease would rebuild their indexes.
    let mut bytes = JobData { pass, next, ..JobData::default() }.encode_to_vec();
    for lease in &open {
        prost::encoding::message::encode(
            3,
            &PartitionLease { holder: None, pending: None, ..lease.clone() },
            &mut bytes,
        );
    }
    bytes.extend(JobData { stream, forgotten, ..JobData::default() }.encode_to_vec());
    bytes
}

#[cfg(test)]
pub(super) fn committed(job: &MetaJob) -> Option<JobData> {
    job.data.as_ref().and(JobData::decode(&encode_committed(job)[..]).ok())
}

#[cfg(test)]
mod tests;
