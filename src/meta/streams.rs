//! The partitions of a job's endless stream: which there are, and to which worker each is due.
//!
//! They are leases of `partitions`, so its invariants hold. A live worker gives a partition up by releasing it in a step, which
//! commits the release together with the last gradients of its events.

use std::collections::{HashMap, HashSet};

use evershard_proto::limits::{OPEN_PARTITIONS_MAX, PARTITION_NAME_BYTES_MAX};
use evershard_proto::shard_command::CLUSTER_VERSION_STREAM_FINGERPRINTS;
use evershard_proto::v1::{
    ErrorKind, JobData, JobStream, MetaJob, MetaOutcome, MetaState, MetaWorker, PartitionLease,
    SeekStreamRequest, SourcePartition, StreamPartition, SyncStreamReply, SyncStreamRequest, WorkerState,
};
use evershard_storage::mutants::Mutant;

use super::capacity::check_partitions;
use super::jobs::{counts, live_worker, name_of, of_kind, policy};
use super::partitions::{holder_of, is_finished, is_free, repeats_step};
use super::state::{conflict, refused};

type Refusal = (ErrorKind, String);

/// A removed partition is remembered until this many new ones were added.
const REMEMBERED_FOR_ADDITIONS: u64 = 1024;

/// The ranks that share the partitions. A rank that the others wait for keeps its share, so nothing moves during a restart.
fn readers(job: &MetaJob) -> Vec<u32> {
    let waits = job.definition.as_ref().is_some_and(|definition| !definition.asynchronous);
    let reads =
        |worker: &MetaWorker| worker.state() == WorkerState::Live || (waits && counts(worker, policy(job)));
    (0..).zip(&job.workers).filter(|(_, worker)| reads(worker)).map(|(rank, _)| rank).collect()
}

fn due_to(readers: &[u32], lease: &PartitionLease) -> Option<u32> {
    (lease.partition as usize).checked_rem(readers.len()).map(|at| readers[at])
}

fn view(job: &MetaJob, readers: &[u32], lease: &PartitionLease) -> StreamPartition {
    let rank = lease.holder.filter(|_| !is_free(job, lease)).map(|holder| holder.rank);
    StreamPartition {
        partition: lease.partition,
        name: lease.name.clone(),
        offset: lease.offset,
        end: lease.end,
        rank,
        surplus: rank.is_some() && rank != due_to(readers, lease),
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
    let open = job.data.iter().flat_map(|data| &data.open);
    let known: HashMap<&str, &PartitionLease> = open.map(|lease| (lease.name.as_str(), lease)).collect();
    request.seen.retain(|seen| {
        known.get(seen.name.as_str()).is_none_or(|lease| {
            let is_news = seen.end > lease.end || lease.awaits_first || lease.awaits_end;
            is_news && !seen.unavailable && (lease.holder == own || is_free(job, lease))
        })
    });
}

/// Cuts a request down to what the meta leader has to log. Returns the reply instead if the request changes nothing.
///
/// New partitions that do not fit are left out while the job has partitions that the source no longer lists. Workers remove
/// those only after a reply, and report the new ones again. Replicas only see what remains, so this holds at every cluster
/// version.
///
/// # Errors
/// CONFLICT if the job has other data; INVALID or TOO_LARGE if the listing itself is past a limit.
pub(crate) fn prepare(
    state: &MetaState,
    job: &MetaJob,
    request: &mut SyncStreamRequest,
) -> Result<Option<SyncStreamReply>, Refusal> {
    let count = request.seen.len().max(request.gone.len()).max(request.returned.len());
    if count > OPEN_PARTITIONS_MAX {
        let what = format!(
            "a stream has at most {OPEN_PARTITIONS_MAX} partitions, and its source lists {count}: remove those that \
             were trained, or use fewer and larger ones"
        );
        return Err((ErrorKind::Invalid, what));
    }
    let none = JobData::default();
    let before = job.data.as_ref().unwrap_or(&none);
    let known: HashSet<&str> = before.open.iter().map(|lease| lease.name.as_str()).collect();
    let listed = request.seen.iter().filter(|seen| known.contains(seen.name.as_str())).count();
    let may_shrink = listed < known.len() && !Mutant::FullStreamRefuses.is_on();
    let limit_additions = |request: &mut SyncStreamRequest, most: usize| {
        let mut slots = 0..most;
        request.seen.retain(|seen| known.contains(seen.name.as_str()) || slots.next().is_some());
    };
    keep_news(job, request);
    if may_shrink {
        limit_additions(request, OPEN_PARTITIONS_MAX.saturating_sub(known.len()));
    }
    let (mut after, mut reply) = synced(job, request, state.cluster_version)?;
    if let Err(what) = check_partitions(state, before, &after) {
        if !may_shrink {
            return Err((ErrorKind::TooLarge, what));
        }
        limit_additions(request, 0);
        (after, reply) = synced(job, request, state.cluster_version)?;
    }
    Ok((after == *before).then_some(reply))
}

/// The job's data after a request, and the reply.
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
    add_seen(&mut data, &mut stream, request)?;
    let gone: HashSet<u32> = request.gone.iter().copied().collect();
    let is_over = |lease: &mut PartitionLease| {
        gone.contains(&lease.partition)
            && lease.holder == Some(holder)
            && lease.pending.is_none()
            && lease.offset >= lease.end
    };
    let removed: Vec<PartitionLease> = data.open.extract_if(.., is_over).collect();
    stream.removals = stream.removals.wrapping_add(removed.len() as u64);
    if stream.keeps_fingerprints {
        remember(&mut data, removed, stream.additions);
    }
    data.stream = Some(stream);
    let readers = readers(job);
    if !repeats_step(job, holder, request.clock) {
        for lease in &mut data.open {
            if due_to(&readers, lease) == Some(holder.rank) && is_free(job, lease) {
                (lease.holder, lease.pending) = (Some(holder), None);
            }
        }
    }
    let held = data.open.iter().filter(|lease| lease.holder == Some(holder));
    let held = held.map(|lease| view(job, &readers, lease)).collect();
    let all = |leases: &[PartitionLease]| -> Vec<StreamPartition> {
        let is_wanted = request.wants_all && stream.keeps_fingerprints;
        if is_wanted { leases.iter().map(|lease| view(job, &readers, lease)).collect() } else { Vec::new() }
    };
    let (open, forgotten) = (all(&data.open), all(&data.forgotten));
    let JobStream { removals, keeps_fingerprints, .. } = stream;
    Ok((data, SyncStreamReply { removals, held, keeps_fingerprints, open, forgotten }))
}

/// Adds `removed` to the forgotten partitions, and drops those that are too old or too many.
fn remember(data: &mut JobData, removed: Vec<PartitionLease>, additions: u64) {
    let trained = removed.into_iter().filter(|lease| lease.offset > 0);
    let forgotten = trained.map(|lease| PartitionLease { holder: None, forgotten_at: additions, ..lease });
    data.forgotten.extend(forgotten);
    data.forgotten.retain(|lease| additions.saturating_sub(lease.forgotten_at) < REMEMBERED_FOR_ADDITIONS);
    let room = OPEN_PARTITIONS_MAX.saturating_sub(data.open.len());
    let excess = data.forgotten.len().saturating_sub(room);
    data.forgotten.drain(..excess);
}

/// Drops what a cluster of this version cannot store from a checkpoint's data.
pub(crate) fn fit_to_version(data: &mut JobData, cluster_version: u32) {
    if cluster_version >= CLUSTER_VERSION_STREAM_FINGERPRINTS {
        return;
    }
    if let Some(stream) = &mut data.stream {
        (stream.keeps_fingerprints, stream.additions) = (false, 0);
    }
    data.forgotten.clear();
    for lease in &mut data.open {
        (lease.fingerprint, lease.awaits_first, lease.awaits_end) = (None, false, false);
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

fn add_seen(data: &mut JobData, stream: &mut JobStream, request: &SyncStreamRequest) -> Result<(), Refusal> {
    let (may_add, is_first) = (request.removals == stream.removals, data.stream.is_none());
    let numbers: HashSet<u32> = request.returned.iter().copied().collect();
    let returned = data.forgotten.iter().filter(|lease| numbers.contains(&lease.partition));
    let returned: HashMap<&str, &PartitionLease> =
        returned.map(|lease| (lease.name.as_str(), lease)).collect();
    let mut revived = HashSet::new();
    let mut places: HashMap<String, usize> =
        data.open.iter().enumerate().map(|(at, lease)| (lease.name.clone(), at)).collect();
    for seen in &request.seen {
        let name = &seen.name;
        if let Some(at) = places.get(name) {
            update(&mut data.open[*at], seen);
            continue;
        }
        if !(1..=PARTITION_NAME_BYTES_MAX).contains(&name.len()) || name.chars().any(char::is_control) {
            let name: String = name.chars().take(PARTITION_NAME_BYTES_MAX).collect();
            let what = format!(
                "a partition's name has 1 to {PARTITION_NAME_BYTES_MAX} bytes and no control characters: {name:?}"
            );
            return Err((ErrorKind::Invalid, what));
        }
        let is_full = data.open.len() >= OPEN_PARTITIONS_MAX;
        // A listing is within the limit, so a full job has partitions that are gone. Their removal makes room.
        if !may_add || (is_full && stream.keeps_fingerprints) {
            continue;
        }
        if is_full || data.next == u32::MAX {
            return Err((
                ErrorKind::Invalid,
                format!("a stream has at most {OPEN_PARTITIONS_MAX} partitions"),
            ));
        }
        places.insert(name.clone(), data.open.len());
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
            revived.insert(former.partition);
        } else if stream.keeps_fingerprints {
            stream.additions += 1;
        }
        data.open.push(lease);
        data.next += 1;
    }
    data.forgotten.retain(|lease| !revived.contains(&lease.partition));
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
    if let Some(job) = state.jobs.iter_mut().find(|job| job.number == worker.job) {
        job.data = Some(data);
    }
    MetaOutcome { stream: Some(reply), ..MetaOutcome::default() }
}

pub(super) fn apply_seek(state: &mut MetaState, seek: &SeekStreamRequest) -> MetaOutcome {
    let Some(job) = state.jobs.iter_mut().find(|job| name_of(job) == seek.job) else {
        return of_kind(ErrorKind::UnknownJob, format!("there is no job {:?}", seek.job));
    };
    let Some((at, known)) = describe(job).into_iter().enumerate().find(|(_, one)| one.name == seek.partition)
    else {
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
        let lease = &mut data.open[at];
        // The operator accepts the partition as it is now.
        (lease.offset, lease.fingerprint, lease.awaits_first) = (seek.offset, None, false);
        lease.awaits_end = data.stream.is_some_and(|stream| stream.keeps_fingerprints);
    }
    MetaOutcome::default()
}

#[cfg(test)]
mod tests;
