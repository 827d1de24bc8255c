//! Begins, watches and ends a worker's hold on tables, at a shard's leader. `evershard_model::HoldTable` says what a hold is.
//!
//! ```text
//! worker: TAKE, and then WATCH
//! writer: pushes, and is refused with EXHAUSTED. The leader notes that, and answers the WATCH
//! worker: commits its rows, drops them, and sends RELEASE. Its next TAKE is refused while the writer counts as waiting
//! writer: tries again, and is applied
//! ```

use std::time::{Duration, Instant};

use evershard_model::{Hold, Writer};
use evershard_node::replica::ShardReplica;
use evershard_proto::cluster_version::CLUSTER_VERSION_RESIDENT_ROWS;
use evershard_proto::limits::TABLES_MAX;
use evershard_proto::namespace::split;
use evershard_proto::push_body::PushBody;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{ErrorKind, HeldTable, HoldAction, HoldEntry, HoldReply, HoldRequest};
use evershard_shard::apply::{held_tables, is_held_by};
use prost::Message;

use super::RequestError;
use super::step::StepHandler;
use super::summed::propose_all;
use super::write_access::leading;
use crate::access::Tenant;

/// A watch waits no longer than this.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A watch checks this often for a changed definition or leader.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// This much fits into what a node needs besides its budget.
const NODE_SPAN_BYTES_MIN: u64 = 32 << 20;
/// A flush stores the prepared records with the shard's metadata, which may have 2 GiB.
const SHARD_SPAN_BYTES_MAX: u64 = 1 << 30;

pub(super) async fn serve(
    handler: &StepHandler,
    tenant: &Tenant,
    request: HoldRequest,
) -> Result<HoldReply, RequestError> {
    let group = request.group;
    let worker = RequestError::need_worker(request.hold.and_then(|hold| hold.worker))?;
    let hold = Hold::from(request.hold.unwrap_or_default());
    if request.tables.len() > TABLES_MAX {
        return Err(RequestError::new(ErrorKind::TooLarge, "a hold names too many tables").in_group(group));
    }
    tenant.check_job(worker.job)?;
    request.tables.iter().try_for_each(|table| tenant.check_table(*table))?;
    let (replica, _) = leading(&handler.replicas, group)?;
    if (handler.writes.known)().cluster_version < CLUSTER_VERSION_RESIDENT_ROWS {
        // The client has checked the version, so this node's view of it lags.
        return Err(later(group, format!("a hold needs cluster version {CLUSTER_VERSION_RESIDENT_ROWS}")));
    }
    match request.action() {
        HoldAction::Take => {
            handler.check_worker(tenant, group, &worker)?;
            handler.writes.check_hold(&request.tables)?;
            let tables = take(&replica, hold, &request.tables).await?;
            let span_bytes =
                span_bytes(replica.machine.rows().budget().limit(), handler.replicas.shards().len());
            Ok(HoldReply { tables, span_bytes, is_wanted: false })
        }
        HoldAction::Watch => watch(handler, hold, &request).await,
        HoldAction::Release if propose(&replica, hold, &[]).await? => Ok(HoldReply::default()),
        HoldAction::Release => Err(later(group, "a commit of the job is being applied".to_owned())),
    }
}

/// Refuses a push or a step of gradients for a held table, and tells the table's holder.
pub(super) fn check_free(replica: &ShardReplica, body: &PushBody<'_>) -> Result<(), RequestError> {
    let held = replica.writers.refuse(held_tables(&replica.machine.holds(), body));
    held.map_or(Ok(()), |table| Err(in_use(replica, table)))
}

/// Refuses the records of a job that does not hold their tables.
pub(super) fn check_held(replica: &ShardReplica, job: u64, body: &PushBody<'_>) -> Result<(), RequestError> {
    if is_held_by(job, &replica.machine.holds(), body, |table| replica.reader.schema(table).is_some()) {
        return Ok(());
    }
    let what =
        "the worker's hold on its tables has ended, so its rows may be out of date: join the job again";
    Err(RequestError::new(ErrorKind::Fenced, what).in_group(replica.listed.group))
}

async fn take(replica: &ShardReplica, hold: Hold, tables: &[u32]) -> Result<Vec<HeldTable>, RequestError> {
    let group = replica.listed.group;
    let holds = replica.machine.holds();
    if let Some(table) = replica.writers.refuse(holds.obstacles(hold, tables)) {
        return Err(in_use(replica, table));
    }
    // A writer that waits for an earlier hold of this job gets its turn only when this one has replaced that, and has ended.
    if !holds.has(hold) && replica.writers.want(tables) {
        return Err(later(group, "another client waits to write to the tables".to_owned()));
    }
    if !tables.is_empty() && !propose(replica, hold, tables).await? {
        return Err(later(group, "the tables cannot be held yet".to_owned()));
    }
    let metadata = &replica.machine.lock_state().metadata;
    let describe = |table: &u32| {
        let schema = metadata.schemas.get(table).filter(|_| metadata.holds.of(*table) == Some(hold))?;
        let clock = metadata.table_clock(*table, Writer::Job(hold.job));
        Some(HeldTable {
            description: schema.description().encode_to_vec().into(),
            is_ordered: schema.rules().is_ordered,
            step: clock.step,
            offset: clock.offset,
            is_transplanted: clock.is_transplanted,
            expired_below: metadata.expired_below(*table),
        })
    };
    Ok(tables.iter().filter_map(describe).collect())
}

/// The replicas of a node share a quarter as much as its `memory_budget`. The leader takes its followers' nodes to be alike.
fn span_bytes(memory_budget: Option<u64>, replicas: usize) -> u64 {
    let of_node = (memory_budget.unwrap_or(u64::MAX) / 4).max(NODE_SPAN_BYTES_MIN);
    (of_node / replicas.max(1) as u64).min(SHARD_SPAN_BYTES_MAX)
}

async fn watch(handler: &StepHandler, hold: Hold, request: &HoldRequest) -> Result<HoldReply, RequestError> {
    let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
    loop {
        let (replica, _) = leading(&handler.replicas, request.group)?;
        let holds = replica.machine.holds();
        let schemas = replica.machine.rows().schemas();
        let is_intact = |(table, version): (&u32, &u64)| {
            holds.of(*table) == Some(hold)
                && schemas.get(table).is_some_and(|schema| schema.version() <= *version)
        };
        let is_wanted = replica.writers.want(&request.tables)
            || !request.tables.iter().zip(&request.versions).all(is_intact);
        let left = until.saturating_duration_since(Instant::now());
        if is_wanted || left.is_zero() {
            return Ok(HoldReply { is_wanted, ..HoldReply::default() });
        }
        let _ = tokio::time::timeout(left.min(CHECK_EVERY), replica.writers.refused()).await;
    }
}

async fn propose(replica: &ShardReplica, hold: Hold, tables: &[u32]) -> Result<bool, RequestError> {
    let entry = HoldEntry { hold: Some(hold.into()), tables: tables.to_vec(), ..HoldEntry::default() };
    propose_all(replica, vec![ShardCommand::Hold(entry).encode()]).await
}

fn in_use(replica: &ShardReplica, table: u32) -> RequestError {
    let schema = replica.reader.schema(table);
    let name = schema.as_ref().map_or("", |schema| split(schema.name()).1);
    later(
        replica.listed.group,
        format!("a run trains table {name:?} on resident rows, and has yet to commit them"),
    )
}

fn later(group: u64, what: String) -> RequestError {
    RequestError::new(ErrorKind::Exhausted, what).in_group(group).retry_soon()
}
