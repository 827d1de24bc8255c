//! Brings the tables of a shard back in line with the catalog after an unsafe recovery, and its arithmetic with the
//! cluster version after an upgrade.
//!
//! The survivor may lack entries that created, changed or dropped tables, and the meta group considers those delivered. So each
//! leader compares its shard with the meta state. Its copy of that may lag, which is safe: a shard ignores older definitions,
//! and never takes back a drop.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::cluster_version::{arithmetic_entry, definition_entries};
use evershard_meta::state::{description, find_table, serving};
use evershard_meta::table_restore::name_of;
use evershard_node::group::Proposer;
use evershard_node::peer::RecoveryEpoch;
use evershard_node::replica::{MetaView, Replicas, ShardReplica};
use evershard_process::ticker::sleep_unless;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{MetaState, MetaTable, MissingTable};
use evershard_shard::ShardMetadata;
use evershard_storage::mutants::Mutant;
use tokio_util::sync::CancellationToken;

const LOOK_EVERY: Duration = Duration::from_millis(500);
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);

#[derive(new)]
pub struct TableRepair {
    replicas: Arc<Replicas>,
    recovery: RecoveryEpoch,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl TableRepair {
    /// Runs until `stop`.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, LOOK_EVERY).await {
            let state = self.view.meta_state();
            stop.run_until_cancelled(self.upgrade_arithmetic(&state)).await;
            for replica in self.led(&state) {
                for entry in entries_for(&state, &replica) {
                    let (group, deadline) = (replica.listed.group, Instant::now() + PROPOSE_WITHIN);
                    let proposed = self.proposer.propose_to_shard(group, &entry, deadline);
                    match stop.run_until_cancelled(proposed).await {
                        Some(Ok(())) => {
                            tracing::warn!(group, "repeated a table change that an unsafe recovery lost")
                        }
                        _ => break,
                    }
                }
            }
        }
    }

    /// For shards whose tables were all created below the cluster version that changes the arithmetic.
    async fn upgrade_arithmetic(&self, state: &MetaState) {
        let Some((entry, arithmetic)) = arithmetic_entry(state) else { return };
        let lacks_entry = |metadata: &ShardMetadata| {
            metadata.arithmetic < arithmetic
                || (entry == ShardCommand::OutsideWrites && metadata.outside_writes.is_none())
        };
        for replica in serving(state).filter_map(|group| self.replicas.shard(group.group).ok()) {
            let (machine, group) = (&replica.machine, replica.listed.group);
            let is_due = replica.raft.leadership().is_ready
                && !machine.is_paused()
                && !machine.is_sealed()
                && !machine.rows().schemas().is_empty()
                && lacks_entry(&machine.lock_state().metadata);
            let deadline = Instant::now() + PROPOSE_WITHIN;
            if is_due && let Err(error) = self.proposer.propose_to_shard(group, &entry, deadline).await {
                tracing::debug!(group, %error, "cannot upgrade the shard's arithmetic; retrying");
            }
        }
    }

    /// The listed tables that a shard led here cannot serve.
    pub fn missing(&self, state: &MetaState) -> Vec<MissingTable> {
        let of_replica = |replica: Arc<ShardReplica>| {
            let schemas = replica.machine.rows().schemas();
            let is_served = move |number| schemas.get(&number).is_some_and(|schema| !schema.is_loading());
            let tables = state.tables.iter().filter(move |table| table.active && !is_served(table.number));
            tables.map(move |table| MissingTable {
                shard: replica.listed.shard,
                name: name_of(table).to_owned(),
            })
        };
        self.led(state).into_iter().flat_map(of_replica).collect()
    }

    fn led(&self, state: &MetaState) -> Vec<Arc<ShardReplica>> {
        if self.recovery.get() == 0 || state.restore.is_some() || Mutant::TablesUnrepaired.is_on() {
            return Vec::new();
        }
        let replicas = serving(state).filter_map(|group| self.replicas.shard(group.group).ok());
        replicas.filter(|replica| replica.raft.leading_term().is_ok() && replica.is_complete()).collect()
    }
}

fn entries_for(state: &MetaState, replica: &ShardReplica) -> Vec<ShardCommand> {
    let schemas = replica.machine.rows().schemas();
    let is_behind = |table: &&MetaTable| match schemas.get(&table.number) {
        Some(schema) => schema.version() < table.told_version,
        None => !replica.machine.lock_state().metadata.dropped.contains_key(&table.number),
    };
    let behind = state.tables.iter().filter(|table| table.active).filter(is_behind);
    let defined =
        behind.flat_map(|table| definition_entries(state, description(table), table.ordered, false));
    let unlisted = schemas.values().filter(|schema| {
        let number = schema.number();
        // If the meta group has lost entries too, an unlisted table may be the only copy of rows that were restored.
        let is_replaced = || find_table(state, schema.name()).is_some_and(|current| current.number > number);
        number < state.next_table
            && state.tables.numbered(number.into()).is_none()
            && (state.skipped_groups.is_empty() || is_replaced())
    });
    let dropped = unlisted.map(|schema| ShardCommand::Schema { table: schema.description(), dropped: true });
    dropped.chain(defined).collect()
}
