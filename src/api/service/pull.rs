//! Answers pulls. A pull of one table is read as a [`ShardPull`] with a single section.
//!
//! Each shard checks its consistency once, reads its rows in memory, and then those on disk. Shards succeed or fail alone.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use evershard_model::TableSchema;
use evershard_node::replica::Replicas;
use evershard_proto::limits::{PULL_REPLY_BYTES_MAX, PULL_SECTIONS_MAX, PULL_SHARDS_MAX};
use evershard_proto::record::HEAD_WORDS;
use evershard_proto::v1::{
    ErrorKind, PullManyReply, PullReply, PullRequest, ShardPull, ShardRows, StepIdentity,
};
use evershard_shard::read::Reader;
use evershard_telemetry::metric_definitions as metric;
use futures_util::future::join_all;
use tokio_util::task::AbortOnDropHandle;

use super::consistency::ReadTerms;
use super::pull_reply::{ResidentRead, check_sections, read_error};
use super::{ClientBudget, ReadConsistency, ReadPool, ReadPoolError, RequestError, cold_reads, record_pull};
use crate::access::Tenant;

/// A shard's pull whose reply is at most this long is read on the runtime's own thread.
pub(super) const INLINE_BYTES_MAX: usize = 256 << 10;
/// The shards of a larger request are read in parallel.
const ONE_TASK_BYTES_MAX: usize = 64 << 10;

/// Reads rows for clients. Cheap to clone.
#[derive(Clone, derive_new::new)]
pub(crate) struct Puller {
    replicas: Arc<Replicas>,
    consistency: ReadConsistency,
    budget: ClientBudget,
    /// For large pulls.
    read_pool: Arc<ReadPool>,
    /// For what must be read from disk.
    cold_pool: Arc<ReadPool>,
}

impl Puller {
    /// About how long the reply is.
    pub(super) fn reply_bytes(&self, pull: &PullRequest) -> usize {
        let row_bytes = self.replicas.shard(pull.group).ok().and_then(|it| it.machine.row_bytes(pull.table));
        (pull.keys.len() / 8).saturating_mul(row_bytes.unwrap_or(0)).min(PULL_REPLY_BYTES_MAX)
    }

    /// The bytes of the rows that these pulls ask for.
    pub(super) fn asked_bytes(&self, shards: &[ShardPull]) -> usize {
        // Each shard has its own copy of a schema. Reading only one of them saves cache misses.
        let (mut dims, mut bytes) = (BTreeMap::new(), 0usize);
        for pull in shards {
            let Ok(replica) = self.replicas.shard(pull.group) else { continue };
            let schemas = replica.machine.rows().schemas();
            bytes = bytes.saturating_add(asked_bytes(pull, |table| {
                match dims.entry((table, pull.wants_records)) {
                    Entry::Occupied(known) => Some(*known.get()),
                    Entry::Vacant(new) => Some(*new.insert(words_of(schemas.get(&table)?, pull))),
                }
            }));
        }
        bytes
    }

    pub(super) async fn pull(
        &self,
        tenant: &Tenant,
        request: PullRequest,
    ) -> Result<PullReply, RequestError> {
        let since = if request.changed_since > 0 { request.changed_since } else { request.newer_than };
        let pull = ShardPull {
            group: request.group,
            consistency: request.consistency,
            max_staleness_ms: request.max_staleness_ms,
            min_index: request.min_index,
            want_exists: request.want_exists,
            tables: vec![request.table],
            counts: vec![(request.keys.len() / 8) as u32],
            keys: request.keys,
            newer_than: if since > 0 { vec![since] } else { Vec::new() },
            absent_is_newer: request.changed_since > 0,
            counted_step: None,
            wants_records: false,
        };
        let ShardRows { index, rows, rows_crc32, marks, encodings, .. } =
            self.pull_shard(tenant, pull, request.accepts_half).await?;
        let (exists, changed) = if since > 0 { (Bytes::new(), marks) } else { (marks, Bytes::new()) };
        let encoding = encodings.first().copied().unwrap_or_default();
        Ok(PullReply { index, rows, exists, rows_crc32, changed, encoding })
    }

    /// `bytes` are the [`Puller::asked_bytes`].
    pub(super) async fn pull_many(
        &self,
        tenant: &Tenant,
        shards: Vec<ShardPull>,
        bytes: usize,
    ) -> Result<PullManyReply, RequestError> {
        check_limits(&shards, bytes)?;
        let mut results = Vec::with_capacity(shards.len());
        if bytes <= ONE_TASK_BYTES_MAX || shards.len() == 1 {
            let reads = Vec::from_iter(shards.into_iter().map(|pull| self.pull_shard(tenant, pull, true)));
            results = join_all(reads).await;
        } else {
            let (shared, mut tasks) = (Arc::new((self.clone(), tenant.clone())), Vec::new());
            for pull in shards {
                let (shared, group) = (Arc::clone(&shared), pull.group);
                let read = async move { shared.0.pull_shard(&shared.1, pull, true).await };
                tasks.push((group, AbortOnDropHandle::new(tokio::spawn(read))));
            }
            for (group, task) in tasks {
                results.push(task.await.unwrap_or_else(|_| Err(ReadPoolError::Panicked.in_group(group))));
            }
        }
        Ok(reply_of(results))
    }

    pub(super) async fn pull_shard(
        &self,
        tenant: &Tenant,
        pull: ShardPull,
        accepts_half: bool,
    ) -> Result<ShardRows, RequestError> {
        let (since, rows) = (Instant::now(), pull.keys.len() as u64 / 8);
        let reply = self.read(tenant, pull, accepts_half).await;
        let outcome = match &reply {
            Ok(_) => "ok",
            Err(error) if error.kind() == ErrorKind::Internal => "failed",
            Err(_) => "refused",
        };
        metrics::counter!(metric::PULLS_TOTAL, "outcome" => outcome).increment(1);
        metrics::counter!(metric::PULL_ROWS_TOTAL).increment(if reply.is_ok() { rows } else { 0 });
        metrics::histogram!(metric::PULL_SECONDS).record(since.elapsed().as_secs_f64());
        reply
    }

    async fn read(
        &self,
        tenant: &Tenant,
        pull: ShardPull,
        accepts_half: bool,
    ) -> Result<ShardRows, RequestError> {
        let group = pull.group;
        let counted_step = pull.counted_step;
        let replica = self.replicas.shard(group)?;
        let terms = ReadTerms::new(group, pull.consistency, pull.max_staleness_ms, pull.min_index)?;
        check_sections(&pull)?;
        self.consistency.before_read(tenant, &replica, &pull.tables, &terms).await?;
        let lost = |error| ReadPoolError::in_group(error, group);
        let schemas = replica.machine.rows().schemas();
        let bytes = asked_bytes(&pull, |table| Some(words_of(schemas.get(&table)?, &pull)));
        drop(schemas);
        if pull.wants_records {
            let reply = Box::pin(self.read_records(&replica.reader, pull, bytes)).await?;
            self.consistency.after_read(&replica, &terms, reply.index)?;
            return Ok(reply);
        }
        let mut read = if bytes <= INLINE_BYTES_MAX {
            ResidentRead::of(&replica.reader, pull, bytes)?
        } else {
            let reader = replica.reader.clone();
            self.read_pool.run(move || ResidentRead::of(&reader, pull, bytes)).await.map_err(lost)??
        };
        let cold = read.take_cold();
        let reply = if cold.is_empty() {
            read.reply(accepts_half)
        } else {
            // Room and threads of their own: no pull of rows in memory waits for the disk behind this one.
            let room = self.budget.admit_cold(read.bytes(), group)?;
            let rows: usize = cold.iter().map(|section| section.len()).sum();
            metrics::counter!(metric::PULL_COLD_ROWS_TOTAL).increment(rows as u64);
            let finished = cold_reads::read(&self.cold_pool, (cold, room), move |cold, fetched| {
                read.place(cold, fetched).map(|()| read.reply(accepts_half))
            });
            finished.await.map_err(lost)?.map_err(|error| read_error(group, &error))?
        };
        self.consistency.after_read(&replica, &terms, reply.index)?;
        let count = |of: StepIdentity| replica.machine.step_entries.count_up_to(of.job, of.step, reply.index);
        let step_entries = counted_step.map_or(0, count);
        Ok(ShardRows { step_entries, ..reply })
    }

    async fn read_records(
        &self,
        reader: &Reader,
        pull: ShardPull,
        bytes: usize,
    ) -> Result<ShardRows, RequestError> {
        let group = pull.group;
        let lost = |error| ReadPoolError::in_group(error, group);
        let shared = Arc::new((reader.clone(), pull));
        let read = |may_read_disk| {
            let shared = Arc::clone(&shared);
            move || record_pull::read(&shared.0, &shared.1, may_read_disk)
        };
        let is_small = bytes <= INLINE_BYTES_MAX;
        if let Some(reply) = self.read_pool.run_unless(is_small, read(false)).await.map_err(lost)?? {
            return Ok(reply);
        }
        let room = self.budget.admit_cold(bytes, group)?;
        let reply = self.cold_pool.run_in(room, read(true)).await.map_err(lost)??;
        reply.ok_or_else(|| RequestError::new(ErrorKind::Internal, "records were not read from the disk"))
    }
}

/// `bytes` are the [`Puller::asked_bytes`].
pub(super) fn check_limits(shards: &[ShardPull], bytes: usize) -> Result<(), RequestError> {
    let sections = shards.iter().map(|pull| pull.tables.len()).sum();
    for (what, count, limit) in [
        ("shards", shards.len(), PULL_SHARDS_MAX),
        ("sections", sections, PULL_SECTIONS_MAX),
        ("bytes of rows", bytes, PULL_REPLY_BYTES_MAX),
    ] {
        if count > limit {
            let what = format!("a pull request asks for {count} {what}, and the limit is {limit}");
            return Err(RequestError::new(ErrorKind::TooLarge, what));
        }
    }
    Ok(())
}

pub(super) fn reply_of(results: Vec<Result<ShardRows, RequestError>>) -> PullManyReply {
    let failed = |error: RequestError| ShardRows { error: Some(*error.0), ..ShardRows::default() };
    PullManyReply { shards: results.into_iter().map(|result| result.unwrap_or_else(failed)).collect() }
}

/// The words that a pull asks for of each row, with weights as f32.
fn words_of(schema: &TableSchema, pull: &ShardPull) -> u32 {
    if pull.wants_records { (HEAD_WORDS + schema.shape().floats()) as u32 } else { schema.dim() }
}

/// As f32. Unknown tables count as nothing.
fn asked_bytes(pull: &ShardPull, mut dim_of: impl FnMut(u32) -> Option<u32>) -> usize {
    let of_section = |(table, count): (&u32, &u32)| Some(dim_of(*table)? as usize * 4 * *count as usize);
    pull.tables.iter().zip(&pull.counts).filter_map(of_section).fold(0, usize::saturating_add)
}
