//! Looking for rows that go by themselves, on the leader of each shard, once an interval.
//!
//! Invariants:
//! - one shard at a time, and one entry: rows that go do not get in the way of pushes;
//! - no eviction is proposed once other rules are applied, and a change of rules waits for those proposed before (`tables`);
//! - a shard that nobody pushes to has a clock all the same: where rows expire, a look begins with an entry that moves it on.
//!
//! Not here: looking (`evershard_shard::eviction`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_model::{CommandOutcome, TableSchema};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::{MetaView, Replicas, ShardReplica};
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::EVICTED_ROWS_MAX;
use evershard_proto::shard_command::{CLUSTER_VERSION_ELASTIC_JOBS, ShardCommand};
use evershard_proto::v1::ErrorKind;
use evershard_shard::eviction::{CutOff, Found, look};
use evershard_storage::mutants::Mutant;
use evershard_telemetry::metric_definitions as metric;
use tokio_util::sync::CancellationToken;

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
        while sleep_unless(&stop, interval).await {
            let state = self.view.meta_state();
            for replica in self.replicas.shards() {
                // What a restore builds is held to a manifest first: nothing goes from it.
                let serves = serving(&state).any(|group| group.group == replica.listed.group);
                if serves && replica.raft.leadership().is_ready {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = self.evict(&replica) => {}
                    }
                }
            }
        }
    }

    async fn evict(&self, replica: &Arc<ShardReplica>) {
        self.release_tombstones(replica).await;
        if self.config.eviction_interval_ms == 0 {
            return;
        }
        let goes = |schema: &Arc<TableSchema>| schema.rules().evicts() && !schema.is_loading();
        let tables: Vec<u32> = replica.machine.rows().schemas().keys().copied().collect();
        for table in tables {
            // The looks before this one may have taken minutes.
            let Some(schema) = replica.reader.schema(table).filter(goes) else { continue };
            if let Err(error) = self.evict_table(replica, &schema).await {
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
    ) -> Result<(), RequestError> {
        let group = replica.listed.group;
        let table = schema.number();
        // For tables created before the cluster version was raised.
        if schema.rules().counts_steps()
            && !replica.machine.has_relative_clocks()
            && self.view.meta_state().cluster_version >= CLUSTER_VERSION_ELASTIC_JOBS
        {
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
            CutOff { clock_ms: metadata.table_time_ms(table, metadata.clock_ms), step }
        };
        let Some(found) = look_apart(replica, schema, cut_off).await? else { return Ok(()) };
        for rows in found.rows.chunks(EVICTED_ROWS_MAX) {
            let CutOff { clock_ms, step } = found.cut_off;
            let evict = ShardCommand::Evict { table, clock_ms, step, rows: rows.to_vec() }.encode();
            let answer = {
                // Under the lock, so that the entry is queued before new rules are applied, or not at all.
                let state = replica.machine.lock_state();
                let is_current =
                    state.metadata.schemas.get(&table).is_some_and(|now| now.rules() == schema.rules());
                if !is_current && !Mutant::OutdatedRuleEvicts.is_on() {
                    break;
                }
                self.proposer.submit_here(group, evict)?
            };
            expect_done(group, &answer.await?)?;
            metrics::counter!(metric::EVICTIONS_TOTAL).increment(rows.len() as u64);
        }
        Ok(())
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

/// Looks on a thread of its own; ends soon when whoever waits for it is gone.
async fn look_apart(
    replica: &Arc<ShardReplica>,
    schema: &Arc<TableSchema>,
    cut_off: CutOff,
) -> Result<Option<Found>, RequestError> {
    struct Ends(Arc<AtomicBool>);
    impl Drop for Ends {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }
    let ended = Arc::new(AtomicBool::new(false));
    let _ends = Ends(ended.clone());
    let (replica, schema) = (replica.clone(), schema.clone());
    let looked = tokio::task::spawn_blocking(move || {
        let mut go_on = || !ended.load(Ordering::Acquire) && replica.raft.leadership().is_ready;
        look(replica.machine.rows(), &schema, cut_off, &mut go_on)
    });
    let found = looked.await.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))?;
    found.map_err(|error| RequestError::new(ErrorKind::Internal, error.to_string()))
}
