//! Looking for rows that go by themselves, on the leader of each shard, once an interval.
//!
//! Invariants:
//! - one shard at a time, and one entry: rows that go do not get in the way of pushes;
//! - no eviction is proposed once other rules are applied, and a change of rules waits for those proposed before (`tables`);
//! - a shard that nobody pushes to has a clock all the same: where rows expire, a look begins with an entry that moves it on.
//!
//! Not here: looking (`evershard_shard::eviction`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_model::{CommandOutcome, TableSchema};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::{MetaView, Replicas, ShardReplica};
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::EVICTED_ROWS_MAX;
use evershard_proto::shard_command::{EvictedRow, ShardCommand};
use evershard_proto::v1::ErrorKind;
use evershard_shard::eviction::{CutOff, Found, Outlook, look};
use evershard_storage::mutants::Mutant;
use evershard_telemetry::metric_definitions as metric;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// While pushes fill a shard's queue, an entry is retried instead of starting the scan again.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// By table.
type Outlooks = HashMap<u32, Outlook>;

/// Evicts rows from the shards that this node leads.
#[derive(new)]
pub(super) struct Evictor {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl Evictor {
    /// Runs until `stop`.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let interval = match self.config.eviction_interval_ms {
            0 => Duration::from_secs(10),
            millis => Duration::from_millis(millis),
        };
        let mut by_group = HashMap::<u64, Outlooks>::new();
        while sleep_unless(&stop, interval).await {
            by_group.retain(|group, _| self.replicas.raft(*group).is_some());
            let state = self.view.meta_state();
            for replica in self.replicas.shards() {
                // What a restore builds is held to a manifest first: nothing goes from it.
                let serves = serving(&state).any(|group| group.group == replica.listed.group);
                if serves && replica.raft.leadership().is_ready {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = self.evict(&replica, by_group.entry(replica.listed.group).or_default()) => {}
                    }
                }
            }
        }
    }

    async fn evict(&self, replica: &Arc<ShardReplica>, outlooks: &mut Outlooks) {
        self.release_tombstones(replica).await;
        if self.config.eviction_interval_ms == 0 {
            return;
        }
        let goes = |schema: &Arc<TableSchema>| schema.rules().evicts() && !schema.is_loading();
        let tables: Vec<u32> = replica.machine.rows().schemas().keys().copied().collect();
        outlooks.retain(|table, _| tables.binary_search(table).is_ok());
        for table in tables {
            // The looks before this one may have taken minutes.
            let Some(schema) = replica.reader.schema(table).filter(goes) else { continue };
            if let Err(error) = self.evict_table(replica, &schema, outlooks).await {
                // Leadership moved, or the shard has enough to do: the next look is soon.
                let shard = replica.listed.shard;
                if error.kind().is_transient() {
                    tracing::debug!(shard, table, %error, "eviction postponed");
                } else {
                    tracing::error!(shard, table, %error, "cannot evict rows");
                }
                return;
            }
        }
    }

    /// Tombstones are kept for the next incremental checkpoint, which may never come. A cut that nobody writes lets
    /// compaction drop them, and makes the next checkpoint a full one.
    async fn release_tombstones(&self, replica: &ShardReplica) {
        let (machine, shard) = (&replica.machine, replica.listed.shard);
        if machine.remembered_above().is_some() && machine.rows().read().is_mostly_removed() {
            let cut = ShardCommand::Cut { checkpoint: 0, above: 0, is_recorded: false };
            let outcome = self.propose_eviction(replica.listed.group, &cut).await;
            tracing::info!(
                shard,
                ?outcome,
                "releasing tombstones: the shard's next checkpoint is a full one"
            );
        }
    }

    async fn evict_table(
        &self,
        replica: &Arc<ShardReplica>,
        schema: &Arc<TableSchema>,
        outlooks: &mut Outlooks,
    ) -> Result<(), RequestError> {
        let group = replica.listed.group;
        let table = schema.number();
        // For tables created before the cluster version was raised.
        if schema.rules().counts_steps() && !replica.machine.has_relative_clocks() {
            self.propose_eviction(group, &ShardCommand::RelativeClocks).await?;
        }
        if schema.rules().expire_seconds > 0 {
            let step = replica.machine.table_step(table);
            let tick = ShardCommand::Evict { table, clock_ms: 0, step, rows: Vec::new() };
            self.propose_eviction(group, &tick).await?;
        }
        let cut_off = {
            let metadata = &replica.machine.lock_state().metadata;
            let step = metadata.clocks.get(&table).copied().unwrap_or(0);
            let expired_below = if metadata.expires_exactly() {
                metadata.expired_below(table)
            } else {
                schema.rules().expired_below(step)
            };
            CutOff { clock_ms: metadata.table_time_ms(table, metadata.clock_ms), step, expired_below }
        };
        let (rows, last) = (replica.machine.rows(), outlooks.get(&table));
        let is_due = last.is_none_or(|last| last.is_due(rows, schema, cut_off, Instant::now()));
        if replica.machine.is_paused() || !(is_due || Mutant::OutdatedRuleEvicts.is_on()) {
            return Ok(());
        }
        let (next, counted_ids) =
            (Outlook::begin(rows, schema, cut_off), last.map_or(0, |last| last.counted_ids));
        if let Some(found) = self.scan(replica, schema, cut_off, counted_ids).await?
            && self.evict_rows(replica, schema, cut_off, &found.rows).await?
        {
            outlooks.insert(table, next.finish(&found));
        }
        Ok(())
    }

    /// Scans on another thread, and evicts its batches. The scan ends soon after this future is dropped.
    async fn scan(
        &self,
        replica: &Arc<ShardReplica>,
        schema: &Arc<TableSchema>,
        cut_off: CutOff,
        counted_ids: u64,
    ) -> Result<Option<Found>, RequestError> {
        let (sender, mut batches) = mpsc::channel(1);
        let (scanned, definition) = (replica.clone(), schema.clone());
        let scan = tokio::task::spawn_blocking(move || {
            let mut evict = |rows: Vec<EvictedRow>| {
                if rows.is_empty() {
                    return !sender.is_closed() && scanned.raft.leadership().is_ready;
                }
                let (answer, goes_on) = oneshot::channel();
                sender.blocking_send((rows, answer)).is_ok() && goes_on.blocking_recv().unwrap_or(false)
            };
            look(scanned.machine.rows(), &definition, (cut_off, counted_ids), &mut evict)
        });
        while let Some((rows, answer)) = batches.recv().await {
            let _ = answer.send(self.evict_rows(replica, schema, cut_off, &rows).await?);
        }
        let found = scan.await.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))?;
        found.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))
    }

    /// Returns once they are applied, or false if the table has other rules now.
    async fn evict_rows(
        &self,
        replica: &ShardReplica,
        schema: &TableSchema,
        CutOff { clock_ms, step, .. }: CutOff,
        rows: &[EvictedRow],
    ) -> Result<bool, RequestError> {
        let (group, table) = (replica.listed.group, schema.number());
        for rows in rows.chunks(EVICTED_ROWS_MAX) {
            let evict = ShardCommand::Evict { table, clock_ms, step, rows: rows.to_vec() }.encode();
            let submit = || {
                // Under the lock, so that the entry is queued before new rules are applied, or not at all.
                let state = replica.machine.lock_state();
                let is_current =
                    state.metadata.schemas.get(&table).is_some_and(|now| now.rules() == schema.rules());
                (is_current || Mutant::OutdatedRuleEvicts.is_on())
                    .then(|| self.proposer.submit_here(group, evict.clone()))
            };
            let deadline = Instant::now() + BUSY_TIMEOUT;
            let answer = loop {
                match submit() {
                    None => return Ok(false),
                    Some(Err(error)) if error.kind() == ErrorKind::Exhausted && Instant::now() < deadline => {
                    }
                    Some(answer) => break answer?,
                }
                tokio::time::sleep(BUSY_PAUSE).await;
            };
            expect_done(group, &answer.await?)?;
            metrics::counter!(metric::EVICTIONS_TOTAL).increment(rows.len() as u64);
        }
        Ok(true)
    }

    async fn propose_eviction(&self, group: u64, command: &ShardCommand) -> Result<(), RequestError> {
        expect_done(group, &self.proposer.propose_here(group, command.encode()).await?)
    }
}

fn expect_done(group: u64, answer: &[u8]) -> Result<(), RequestError> {
    match CommandOutcome::decode(answer) {
        Ok(CommandOutcome::Done) => Ok(()),
        other => {
            let what = format!("group {group} answered an eviction with {other:?}");
            Err(RequestError::new(ErrorKind::Internal, what))
        }
    }
}
