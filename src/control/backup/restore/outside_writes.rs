//! Keeps a run that goes back by itself from undoing the writes of other clients.
//!
//! The restore holds the run's tables in the worker's name. A shard grants that hold only if each table's last outside write is
//! the one in the checkpoint, and defers later ones until the table is replaced or the worker has ended.

use std::time::{Duration, Instant};

use evershard_meta::state::{find_table, serving};
use evershard_meta::table_restore::name_of;
use evershard_model::{CommandOutcome, KeyRange, OutsideWrites};
use evershard_node::error::RequestError;
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::namespace::split;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::state_table::is_local_state;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, Hold, HoldEntry, MetaTable, TableDefinition, WorkerIdentity,
};
use futures_util::future::try_join_all;

use super::context::Context;
use super::plan::Plan;
use super::shards::MADE_WITHIN;

/// Between two proposals to a shard that is frozen, or that another worker holds.
const POLL: Duration = Duration::from_millis(50);

/// What each shard of a checkpoint had recorded.
pub(super) type Recorded = Vec<(KeyRange, OutsideWrites)>;

/// Holds the present tables that have the names of `restored`. It can be repeated.
pub(super) async fn hold_unwritten(
    context: &Context,
    worker: WorkerIdentity,
    plan: &Plan,
    restored: &[TableDefinition],
) -> Result<(), RequestError> {
    let state = context.view.meta_state();
    // Nodes write to the state table on behalf of the run.
    let names = restored.iter().map(|table| &table.name).filter(|name| !is_local_state(split(name).1));
    let tables = Vec::from_iter(names.filter_map(|name| find_table(&state, name)));
    if tables.is_empty() || state.cluster_version < CLUSTER_VERSION_HISTORIES {
        return Ok(());
    }
    try_join_all(serving(&state).map(|group| hold_on(context, group, worker, plan, &tables))).await.map(drop)
}

async fn hold_on(
    context: &Context,
    group: &GroupPlacement,
    worker: WorkerIdentity,
    plan: &Plan,
    tables: &[&MetaTable],
) -> Result<(), RequestError> {
    // The halves of a split inherit their parent's record.
    let then = plan.outside_writes.iter().find(|(keys, _)| keys.contains(group.range_start));
    let expected = |table: &&MetaTable| then.map_or(0, |(_, writes)| writes.last(table.number));
    let entry = ShardCommand::Hold(HoldEntry {
        hold: Some(Hold { worker: Some(worker), number: 0 }),
        tables: tables.iter().map(|table| table.number).collect(),
        outside_writes: tables.iter().map(expected).collect(),
    });
    let deadline = Instant::now() + MADE_WITHIN;
    while Instant::now() + POLL < deadline {
        let answer = context.proposer.propose(group.group, entry.encode(), deadline).await?;
        match CommandOutcome::decode(&answer) {
            Ok(CommandOutcome::Done) => return Ok(()),
            Ok(CommandOutcome::Conflict { table }) => {
                let written = tables.iter().find(|known| known.number == table);
                let name = written.map_or("", |table| split(name_of(table)).1);
                let what = format!(
                    "another client has written to table {name:?} since {}, and a return would undo that. Pass \
                     if_lost='restore' to accept the loss, or if_lost='continue' to keep the tables",
                    plan.content.name
                );
                return Err(RequestError::new(ErrorKind::Conflict, what));
            }
            _ => tokio::time::sleep(POLL).await,
        }
    }
    let what = "the run's tables are held by another job, or their shard is being split";
    Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group.group).retry_soon())
}
