//! Prepares the records of a span on a shard. They need no sum, so each worker's parts are logged as they are, by rank.

use std::io;

use bytes::Bytes;
use evershard_model::StepAttempt;
use evershard_node::replica::ShardReplica;
use evershard_proto::push_body::{self, PUSH_VERSION_RECORDS, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{ErrorKind, PreparedEntry, PreparedPart};
use evershard_shard::ingest::StepPart;

use super::summed::{PARTS_AT_ONCE, propose_all};
use super::{ReadPool, RequestError};

pub(super) async fn prepare(
    pool: &ReadPool,
    replica: &ShardReplica,
    (job, attempt): (u64, StepAttempt),
    contributions: Vec<Vec<StepPart>>,
) -> Result<(), RequestError> {
    let group = replica.listed.group;
    let parts = Vec::from_iter(contributions.into_iter().flatten());
    let of = parts.len().max(1) as u32;
    let entry = move |part, body| {
        let action = Some(Action::Prepare(PreparedPart { part, of, body }));
        ShardCommand::Prepared(PreparedEntry { job, step: attempt.step, ballot: attempt.ballot, action })
            .encode()
    };
    let log = async |entries| {
        if propose_all(replica, entries).await? {
            return Ok(());
        }
        let what = "a later attempt has begun, or the job no longer holds its tables";
        // The workers send their parts again, and then hear whether they have lost the hold.
        replica.steps.discard(job);
        Err(RequestError::new(ErrorKind::Unavailable, what))
    };
    // A shard without records still advances the job's clock.
    let empty = || entry(0, PushBodyBuilder::new(0).finish(0, 1, attempt.step));
    let mut ready = Vec::from_iter(parts.is_empty().then(empty));
    for (first, batch) in (0..).step_by(PARTS_AT_ONCE as usize).zip(parts.chunks(PARTS_AT_ONCE as usize)) {
        let batch = batch.to_vec();
        let encode = move || -> io::Result<Vec<Bytes>> {
            (first..).zip(&batch).map(|(part, stored)| Ok(entry(part, checked(stored)?))).collect()
        };
        // One batch is encoded while the one before it is logged.
        let (next, logged) = tokio::join!(pool.run(encode), log(ready));
        logged?;
        ready = next.map_err(|error| error.in_group(group))?.map_err(|error| {
            let is_misused = error.kind() == io::ErrorKind::InvalidInput;
            if !is_misused {
                replica.steps.discard(job);
            }
            let kind = if is_misused { ErrorKind::Internal } else { ErrorKind::Unavailable };
            RequestError::new(kind, format!("a part of the span of job {job}: {error}"))
        })?;
    }
    log(ready).await
}

/// Blocks on the disk if the part was spilled.
fn checked(part: &StepPart) -> io::Result<Bytes> {
    let body = part.read()?;
    if !push_body::is_intact(&body) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it was corrupted in memory"));
    }
    if body[1] != PUSH_VERSION_RECORDS {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it has gradients instead of records"));
    }
    Ok(body)
}
