//! Sums a shard's parts of a BSP step, and puts the step's entries through the shard's log.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_model::CommandOutcome;
use evershard_node::replica::ShardReplica;
use evershard_process::failpoints::scaled;
use evershard_proto::push_body::checksum_with_header;
use evershard_proto::step_entry::StepEntry;
use evershard_proto::v1::{Aggregation, ErrorKind, StepPublication};
use evershard_raft::{Answer, ProposeError};
use evershard_shard::apply::{Division, EqualRanges, StepParts, StepSum};
use evershard_shard::ingest::StepPart;
use evershard_shard::state::Schemas;
use futures_util::future::try_join_all;
use tokio_util::sync::CancellationToken;

use super::non_finite::note_step;
use super::{ReadPool, ReadPoolError, RequestError};

/// A waiting call checks this often whether its node still leads.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(50);
/// For the log to take and apply a batch of entries.
pub(super) const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
/// Entries that are in flight together.
pub(super) const PARTS_AT_ONCE: u32 = 16;
/// Before a full log is asked again.
const PAUSE: Duration = Duration::from_millis(5);
/// A shard's step of up to this size is summed and cut on the runtime, which takes no longer than a pull of that size.
const SMALL_BYTES_MAX: usize = 512 << 10;
/// A step is summed in one key range per this many bytes.
const RANGE_BYTES: usize = 2 << 20;
/// Every range reads the keys of all contributions, so more would gain little.
const RANGES_MAX: usize = 8;

/// A shard's sum, not logged yet.
pub(super) struct Summed<'a> {
    pool: &'a ReadPool,
    replica: &'a ShardReplica,
    publication: &'a StepPublication,
    sum: Arc<StepParts>,
    is_small: bool,
    /// The number of entries that it needs.
    pub(super) parts: u32,
}

impl<'a> Summed<'a> {
    pub(super) async fn of(
        pool: &'a ReadPool,
        replica: &'a ShardReplica,
        publication: &'a StepPublication,
        contributions: Vec<Vec<StepPart>>,
    ) -> Result<Self, RequestError> {
        let is_small = bytes_in_memory(&contributions).is_some_and(|bytes| bytes <= SMALL_BYTES_MAX);
        let schemas = replica.machine.rows().schemas();
        let sum = match replica.steps.early_sum(publication, &contributions, &schemas) {
            Some(sum) => sum,
            None => sum_of(pool, replica, publication, contributions, (&schemas, false)).await?,
        };
        let lost = |error| ReadPoolError::in_group(error, replica.listed.group);
        let counted = Arc::clone(&sum);
        let parts = pool.run_unless(is_small, move || counted.count()).await.map_err(lost)?;
        Ok(Summed { pool, replica, publication, sum, is_small, parts })
    }

    /// The whole sum as a single part, unless it exceeds `bytes_max`.
    pub(super) fn whole(&self, bytes_max: usize) -> Option<Bytes> {
        (self.sum.bytes() <= bytes_max).then(|| self.sum.whole(self.publication.step))
    }

    /// Cuts the sum into `parts.end` parts and logs those in `parts`. Returns false if the shard refused one as out of order.
    pub(super) async fn propose(&self, parts: Range<u32>, entry: StepEntry) -> Result<bool, RequestError> {
        let of = parts.end;
        let sum = Arc::clone(&self.sum);
        let division: Arc<Division> = self.run(move || Arc::new(sum.divide(of))).await?;
        let mut ready = Vec::new();
        for from in parts.step_by(PARTS_AT_ONCE as usize) {
            let (sum, division) = (Arc::clone(&self.sum), Arc::clone(&division));
            let commands = move || {
                let batch = from..of.min(from + PARTS_AT_ONCE);
                batch.map(|part| sum.entry(&division, part, entry)).collect::<Vec<_>>()
            };
            // One batch is cut while the one before it is logged.
            let (next, is_in_order) = tokio::join!(self.run(commands), propose_all(self.replica, ready));
            if !is_in_order? {
                return Ok(false);
            }
            ready = next?;
        }
        propose_all(self.replica, ready).await
    }

    async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, RequestError> {
        let done = self.pool.run_unless(self.is_small, work).await;
        done.map_err(|error| error.in_group(self.replica.listed.group))
    }

    /// Counts the gradients that a table's policy skipped or clipped.
    pub(super) fn note_non_finite(&self) {
        note_step(
            self.replica,
            self.publication.job,
            &self.publication.contributors,
            self.sum.non_finite_events(),
        );
    }
}

/// `None` if some were spilled.
fn bytes_in_memory(contributions: &[Vec<StepPart>]) -> Option<usize> {
    contributions.iter().flatten().map(StepPart::bytes_in_memory).sum()
}

/// Adds up the contributions, in parallel if they are large.
pub(super) async fn sum_of(
    pool: &ReadPool,
    replica: &ShardReplica,
    publication: &StepPublication,
    contributions: Vec<Vec<StepPart>>,
    (schemas, is_indexed): (&Arc<Schemas>, bool),
) -> Result<Arc<StepParts>, RequestError> {
    let (job, step) = (publication.job, publication.step);
    let mean_over = (publication.aggregation() == Aggregation::Mean)
        .then(|| u32::try_from(publication.contributors.len()).unwrap_or(u32::MAX));
    let bytes = bytes_in_memory(&contributions);
    let is_small = bytes.is_some_and(|bytes| bytes <= SMALL_BYTES_MAX);
    let keys = replica.machine.rows().scope().range;
    let wanted = bytes.map_or(RANGES_MAX, |bytes| bytes / scaled("step::range_bytes", RANGE_BYTES));
    let count = wanted.min(pool.threads()).clamp(1, RANGES_MAX) as u32;
    let (ranges, contributions) = (EqualRanges::new(keys, count), Arc::new(contributions));
    let mut adding = Vec::new();
    for number in 0..count {
        let (contributions, schemas) = (Arc::clone(&contributions), Arc::clone(schemas));
        let add = move || {
            StepSum::of(&contributions, StepPart::body, mean_over, &schemas, (ranges, number))
                .map(|sum| if is_indexed { sum.indexed() } else { sum })
        };
        adding.push(pool.run_unless(is_small, add));
    }
    drop(contributions);
    let lost = |error| ReadPoolError::in_group(error, replica.listed.group);
    let sums: io::Result<Vec<StepSum>> = try_join_all(adding).await.map_err(lost)?.into_iter().collect();
    let sums = sums.map_err(|error| {
        replica.steps.discard(job);
        RequestError::new(ErrorKind::Unavailable, format!("a part of step {step} of job {job}: {error}"))
    })?;
    Ok(Arc::new(StepParts::new(sums, keys, publication.bf16_sums)))
}

/// Runs `work` on a step that was taken from the buffer. If it fails, the step is handed back.
pub(super) async fn attempt<T>(
    stop: &CancellationToken,
    replica: &ShardReplica,
    term: u64,
    publication: &StepPublication,
    work: impl Future<Output = Result<T, RequestError>>,
) -> Option<T> {
    let error = match stop.run_until_cancelled(work).await {
        Some(Ok(done)) => return Some(done),
        Some(Err(error)) => error,
        None => RequestError::new(ErrorKind::Unavailable, "the node is shutting down"),
    };
    let (group, job, step) = (replica.listed.group, publication.job, publication.step);
    tracing::warn!(group, job, step, %error, "cannot write a step to the log; its workers will retry");
    // A transient failure is waited out. Any other would recur, and is reported.
    let passes = matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Unavailable | ErrorKind::Exhausted);
    tokio::time::sleep(LOOK_EVERY).await;
    replica.steps.finish(term, job, step, Err((!passes).then(|| error.to_string())));
    None
}

/// Logs entries of a step in order, and waits until they are applied. Returns false if one was out of order.
pub(super) async fn propose_all(replica: &ShardReplica, commands: Vec<Bytes>) -> Result<bool, RequestError> {
    let (group, deadline) = (replica.listed.group, Instant::now() + PROPOSE_WITHIN);
    let mut answers = Vec::with_capacity(commands.len());
    for command in commands {
        answers.push(propose_one(replica, &command, deadline).await?);
    }
    let mut is_in_order = true;
    for answer in answers {
        let Ok(answer) = tokio::time::timeout_at(deadline.into(), answer).await else {
            let what = "parts of a step were not applied in time; they may yet be";
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group));
        };
        match CommandOutcome::decode(&answer.map_err(|error| RequestError::from_propose(group, &error))?) {
            Ok(CommandOutcome::Done) => {}
            Ok(CommandOutcome::OutOfOrder) => is_in_order = false,
            Ok(CommandOutcome::Closed) => return Err(replica.sealed()),
            other => {
                let what = format!("unexpected result of applying part of a step: {other:?}");
                return Err(RequestError::new(ErrorKind::Internal, what).in_group(group));
            }
        }
    }
    Ok(is_in_order)
}

/// Waits for room in the log, so that parts keep their order.
async fn propose_one(
    replica: &ShardReplica,
    command: &Bytes,
    deadline: Instant,
) -> Result<Answer, RequestError> {
    let crc = checksum_with_header(command);
    loop {
        match replica.raft.propose_owned(command.clone(), crc) {
            Ok(answer) => return Ok(answer),
            Err(ProposeError::Exhausted { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(RequestError::from_propose(replica.listed.group, &error)),
        }
    }
}
