//! The partitions of a job's endless stream: which there are, and to which worker each is due.
//!
//! They are leases of `partitions`, so its invariants hold. A live worker gives a partition up by releasing it in a step, which
//! commits the release together with the last gradients of its events.

use std::collections::{BTreeSet, HashMap};

use evershard_proto::cluster_version::{CLUSTER_VERSION_IDENTITY, CLUSTER_VERSION_STREAM_FINGERPRINTS};
use evershard_proto::limits::{OPEN_PARTITIONS_MAX, PARTITION_NAME_BYTES_MAX, STREAM_PARTITIONS_MAX};
use evershard_proto::persistent::Leases;
use evershard_proto::v1::{
    ErrorKind, JobData, JobStream, MetaJob, MetaOutcome, MetaState, MetaWorker, PartitionLease,
    SeekStreamRequest, SourcePartition, StreamPartition, SyncStreamReply, SyncStreamRequest, WorkerState,
};
use evershard_storage::mutants::Mutant;

use super::capacity::check_partitions;
use super::jobs::{counts, live_worker, name_of, of_kind, policy};
use super::partitions::{free, holder_of, is_finished, is_free, repeats_step};
use super::state::{conflict, refused};

type Refusal = (ErrorKind, String);

/// A removed partition is remembered until this many new ones were added.
const REMEMBERED_FOR_ADDITIONS: u64 = 1024;

/// How many partitions a stream may have, forgotten ones included.
pub fn partitions_max(cluster_version: u32) -> usize {
    if cluster_version >= CLUSTER_VERSION_IDENTITY { STREAM_PARTITIONS_MAX } else { OPEN_PARTITIONS_MAX }
}

/// The ranks that share the partitions. A rank that the others wait for keeps its share, so nothing moves during a restart.
pub(super) fn readers(job: &MetaJob) -> Vec<u32> {
    let waits = job.definition.as_ref().is_some_and(|definition| !definition.asynchronous);
    let reads =
        |worker: &MetaWorker| worker.state() == WorkerState::Live || (waits && counts(worker, policy(job)));
    (0..).zip(&job.workers).filter(|(_, worker)| reads(worker)).map(|(rank, _)| rank).collect()
}

pub(super) fn due_to(readers: &[u32], partition: u32) -> Option<u32> {
    (partition as usize).checked_rem(readers.len()).map(|at| readers[at])
}

pub(super) fn view(job: &MetaJob, readers: &[u32], lease: &PartitionLease) -> StreamPartition {
    let rank = lease.holder.filter(|_| !is_free(job, lease.holder)).map(|holder| holder.rank);
    StreamPartition {
        partition: lease.partition,
        name: lease.name.clone(),
        offset: lease.offset,
        end: lease.end,
        rank,
        surplus: rank.is_some() && rank != due_to(readers, lease.partition),
        fingerprint: lease.fingerprint,
    }
}

/// Empty unless the job trains on a stream.
pub(super) fn describe(job: &MetaJob) -> Vec<StreamPartition> {
    let Some(data) = job.data.as_ref().filter(|data| data.stream.is_some()) else { return Vec::new() };
    let readers = readers(job);
    data.open.iter().map(|lease| view(job, &readers, lease)).collect()
}

/// Leaves out what the job knows, and the ends that other workers report, so that little of a request is logged.
fn keep_news(job: &MetaJob, request: &mut SyncStreamRequest) {
    let own = request.worker.as_ref().map(holder_of);
    request.seen.retain(|seen| {
        job.data.as_ref().and_then(|data| data.open.named(&seen.name)).is_none_or(|lease| {
            let is_news = seen.end > lease.end || lease.awaits_first || lease.awaits_end;
            is_news && !seen.unavailable && (lease.holder == own || is_free(job, lease.holder))
        })
    });
}

fn check_size(request: &SyncStreamRequest, most: usize, is_first: bool) -> Result<(), String> {
    let sent = request.seen.len().max(request.gone.len()).max(request.returned.len());
    let incremental = request.incremental.unwrap_or_default();
    let listed = incremental.listed.max(sent as u64);
    if listed > most as u64 {
        let raise = if most < STREAM_PARTITIONS_MAX { "raise the cluster version, " } else { "" };
        return Err(format!(
            "a stream has at most {most} partitions, and its source lists {listed}: {raise}remove those that were \
             trained, or use fewer and larger ones"
        ));
    }
    if sent > OPEN_PARTITIONS_MAX {
        return Err(format!(
            "a request has at most {OPEN_PARTITIONS_MAX} partitions, not {sent}: upgrade the client"
        ));
    }
    if is_first && incremental.omits_firsts {
        return Err(format!(
            "a stream starts with at most {OPEN_PARTITIONS_MAX} partitions whose first offset is not 0"
        ));
    }
    Ok(())
}

/// Cuts a request down to what the meta leader has to log. Returns the reply instead if the request changes nothing.
///
/// New partitions that do not fit are left out while the job has partitions that the source no longer lists. Workers remove
/// those only after a reply, and report the new ones again. Replicas only see what remains, so this holds at every cluster
/// version.
///
/// # Errors
/// CONFLICT if the job has other data; INVALID or TOO_LARGE if the listing itself is past a limit.
pub fn prepare(
    state: &MetaState,
    job: &MetaJob,
    request: &mut SyncStreamRequest,
) -> Result<Option<SyncStreamReply>, Refusal> {
    let (none, most) = (JobData::default(), partitions_max(state.cluster_version));
    let before = job.data.as_ref().unwrap_or(&none);
    check_size(request, most, before.stream.is_none()).map_err(|what| (ErrorKind::Invalid, what))?;
    let is_known = |seen: &SourcePartition| before.open.named(&seen.name).is_some();
    let may_shrink = match request.incremental {
        Some(incremental) => incremental.may_shrink && !before.open.is_empty(),
        None => request.seen.iter().filter(|seen| is_known(seen)).count() < before.open.len(),
    };
    let may_shrink = may_shrink && !Mutant::FullStreamRefuses.is_on();
    let limit_additions = |request: &mut SyncStreamRequest, most: usize| {
        let mut slots = 0..most;
        request.seen.retain(|seen| is_known(seen) || slots.next().is_some());
    };
    keep_news(job, request);
    if may_shrink {
        limit_additions(request, most.saturating_sub(before.open.len()));
    }
    let (mut after, mut reply) = synced(job, request, state.cluster_version)?;
    if let Err(what) = check_partitions(state, before, &after) {
        if !may_shrink {
            return Err((ErrorKind::TooLarge, what));
        }
        limit_additions(request, 0);
        (after, reply) = synced(job, request, state.cluster_version)?;
    }
    if after.stream == before.stream
        && !after.open.differs_from(&before.open)
        && !after.forgotten.differs_from(&before.forgotten)
    {
        return Ok(Some(reply));
    }
    // An older build would ignore it.
    request.incremental.take_if(|_| state.cluster_version < CLUSTER_VERSION_IDENTITY);
    Ok(None)
}

/// The job's data after a request, and the reply. `stream_changes` makes the reply to an incremental request.
fn synced(
    job: &MetaJob,
    request: &SyncStreamRequest,
    cluster_version: u32,
) -> Result<(JobData, SyncStreamReply), Refusal> {
    let (name, holder) = (name_of(job), holder_of(&request.worker.unwrap_or_default()));
    let mut data = job.data.clone().unwrap_or_default();
    let mut stream = match data.stream {
        Some(stream) if stream.fingerprint == request.fingerprint => stream,
        Some(_) => {
            let what =
                format!("job {name:?} has the offsets of another stream: use the same source, or a new job");
            return Err((ErrorKind::Conflict, what));
        }
        None if is_finished(&data) => JobStream { fingerprint: request.fingerprint, ..JobStream::default() },
        None => {
            let what = format!("job {name:?} cannot begin a stream: finish its epoch first");
            return Err((ErrorKind::Conflict, what));
        }
    };
    stream.keeps_fingerprints = cluster_version >= CLUSTER_VERSION_STREAM_FINGERPRINTS;
    let most = partitions_max(cluster_version);
    add_seen(&mut data, &mut stream, request, most)?;
    let is_over = |lease: &PartitionLease| {
        lease.holder == Some(holder) && lease.pending.is_none() && lease.offset >= lease.end
    };
    let mut gone = BTreeSet::from_iter(request.gone.iter().copied());
    gone.retain(|number| data.open.numbered(*number).is_some_and(is_over));
    let removed = Vec::from_iter(gone.into_iter().filter_map(|number| data.open.remove(number)));
    stream.removals = stream.removals.wrapping_add(removed.len() as u64);
    if stream.keeps_fingerprints {
        remember(&mut data, removed, stream.additions, most);
    }
    data.stream = Some(stream);
    let readers = readers(job);
    if !repeats_step(job, holder, request.clock) {
        let due = free(job, &data).filter(|number| due_to(&readers, *number) == Some(holder.rank));
        // The limit keeps an apply short. The worker's next request leases more.
        let due = Vec::from_iter(due.take(OPEN_PARTITIONS_MAX));
        for number in due {
            data.open.update(number, |lease| (lease.holder, lease.pending) = (Some(holder), None));
        }
    }
    let JobStream { removals, keeps_fingerprints, .. } = stream;
    let mut reply = SyncStreamReply { removals, keeps_fingerprints, ..SyncStreamReply::default() };
    if request.incremental.is_none() {
        let held = data.open.held_by(Some(holder)).filter_map(|number| data.open.numbered(number));
        reply.held = held.map(|lease| view(job, &readers, lease)).collect();
        if request.wants_all && keeps_fingerprints {
            let all = |leases: &Leases| Vec::from_iter(leases.iter().map(|lease| view(job, &readers, lease)));
            (reply.open, reply.forgotten) = (all(&data.open), all(&data.forgotten));
        }
    }
    Ok((data, reply))
}

/// Adds `removed` to the forgotten partitions, and drops those that are too old or too many.
fn remember(data: &mut JobData, removed: Vec<PartitionLease>, additions: u64, most: usize) {
    for lease in removed.into_iter().filter(|lease| lease.offset > 0) {
        data.forgotten.push(PartitionLease { holder: None, forgotten_at: additions, ..lease });
    }
    while let Some(&PartitionLease { partition, forgotten_at, .. }) = data.forgotten.first()
        && (additions.saturating_sub(forgotten_at) >= REMEMBERED_FOR_ADDITIONS
            || data.open.len() + data.forgotten.len() > most)
    {
        data.forgotten.remove(partition);
    }
}

fn update(lease: &mut PartitionLease, seen: &SourcePartition) {
    if seen.unavailable {
        return;
    }
    if lease.awaits_first {
        lease.offset = lease.offset.max(seen.first);
    }
    lease.end = if lease.awaits_end { seen.end } else { seen.end.max(lease.end) };
    (lease.awaits_first, lease.awaits_end) = (false, false);
}

fn add_seen(
    data: &mut JobData,
    stream: &mut JobStream,
    request: &SyncStreamRequest,
    most: usize,
) -> Result<(), Refusal> {
    let (may_add, is_first) = (request.removals == stream.removals, data.stream.is_none());
    let forgotten = data.forgotten.clone();
    let returned =
        BTreeSet::from_iter(&request.returned).into_iter().filter_map(|number| forgotten.numbered(*number));
    let returned: HashMap<&str, &PartitionLease> =
        returned.map(|lease| (lease.name.as_str(), lease)).collect();
    for seen in &request.seen {
        let name = &seen.name;
        if let Some(number) = data.open.named(name).map(|lease| lease.partition) {
            data.open.update(number, |lease| update(lease, seen));
            continue;
        }
        if !(1..=PARTITION_NAME_BYTES_MAX).contains(&name.len()) || name.chars().any(char::is_control) {
            let name: String = name.chars().take(PARTITION_NAME_BYTES_MAX).collect();
            let what = format!(
                "a partition's name has 1 to {PARTITION_NAME_BYTES_MAX} bytes and no control characters: {name:?}"
            );
            return Err((ErrorKind::Invalid, what));
        }
        let is_full = data.open.len() >= most;
        // A listing is within the limit, so a full job has partitions that are gone. Their removal makes room.
        if !may_add || (is_full && stream.keeps_fingerprints) {
            continue;
        }
        if is_full || data.next == u32::MAX {
            return Err((ErrorKind::Invalid, format!("a stream has at most {most} partitions")));
        }
        // A later partition starts at 0, so that a worker notices if its first events are deleted already.
        let mut lease = PartitionLease {
            partition: data.next,
            offset: if is_first { seen.first } else { 0 },
            name: name.clone(),
            end: seen.end,
            awaits_first: is_first && seen.unavailable && stream.keeps_fingerprints,
            ..PartitionLease::default()
        };
        if let Some(former) = returned.get(name.as_str()) {
            (lease.offset, lease.fingerprint) = (former.offset, former.fingerprint);
            data.forgotten.remove(former.partition);
        } else if stream.keeps_fingerprints {
            stream.additions += 1;
        }
        data.open.push(lease);
        data.next += 1;
    }
    Ok(())
}

pub(super) fn apply_sync(state: &mut MetaState, request: &SyncStreamRequest) -> MetaOutcome {
    let Some(worker) = request.worker else { return refused("a stream needs a worker") };
    let version = state.cluster_version;
    let found = live_worker(state, &worker);
    let (data, reply) = match found.and_then(|(job, _)| synced(job, request, version)) {
        Ok(synced) => synced,
        Err((kind, error)) => return of_kind(kind, error),
    };
    if let Some(job) = state.jobs.numbered_mut(worker.job) {
        job.data = Some(data);
    }
    MetaOutcome { stream: Some(reply), ..MetaOutcome::default() }
}

pub(super) fn apply_seek(state: &mut MetaState, seek: &SeekStreamRequest) -> MetaOutcome {
    let Some(job) = state.jobs.find_mut(|job| name_of(job) == seek.job) else {
        return of_kind(ErrorKind::UnknownJob, format!("there is no job {:?}", seek.job));
    };
    let data = job.data.as_ref().filter(|data| data.stream.is_some());
    let lease = data.and_then(|data| data.open.named(&seek.partition));
    let Some(known) = lease.map(|lease| view(job, &[], lease)) else {
        return refused(format!("job {:?} has no partition {:?}", seek.job, seek.partition));
    };
    // Its progress would undo the seek.
    if let Some(rank) = known.rank.filter(|_| seek.offset < known.offset) {
        return conflict(format!(
            "partition {:?} cannot go back from offset {} while worker {rank} holds it: stop the job's workers first",
            known.name, known.offset
        ));
    }
    if let Some(data) = &mut job.data {
        data.open.update(known.partition, |lease| {
            // The operator accepts the partition as it is now.
            (lease.offset, lease.fingerprint, lease.awaits_first) = (seek.offset, None, false);
            lease.awaits_end = data.stream.is_some_and(|stream| stream.keeps_fingerprints);
        });
    }
    MetaOutcome::default()
}

#[cfg(test)]
mod tests;
