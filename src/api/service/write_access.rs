//! What a push or a BSP contribution has to pass: leadership, disk space and the rules of its namespace.

use std::sync::Arc;

use evershard_proto::push_body::{Operation, PushBody};
use evershard_proto::v1::{ErrorKind, MetaState};

use super::RequestError;
use crate::api::access::{Audit, KnownCluster, Tenant};
use crate::meta::namespace_restore::has_replaced;
use crate::node::disk::PushGate;
use crate::node::replica::{Replicas, ShardReplica, Usage};

#[derive(Clone)]
pub(crate) struct WriteAccess {
    pub(super) push_gate: Arc<PushGate>,
    pub(super) known: KnownCluster,
    usage: Arc<Usage>,
}

impl WriteAccess {
    pub(crate) fn new(replicas: Arc<Replicas>, push_gate: Arc<PushGate>, known: KnownCluster) -> Self {
        WriteAccess { push_gate, known, usage: Arc::new(Usage::new(replicas)) }
    }

    /// Checks who owns the tables, and their quotas. `TableService` checks quotas itself, for all shards at once.
    pub(super) fn check_tables(
        &self,
        tenant: &Tenant,
        replica: &ShardReplica,
        body: &PushBody<'_>,
    ) -> Result<(), RequestError> {
        let state = (self.known)();
        let has_quotas = !state.quotas.is_empty() && !tenant.scope.is_all();
        for section in body.sections() {
            tenant.check_table(section.table)?;
            if has_quotas
                && section.operation.has_values()
                && let Some(schema) = replica.reader.schema(section.table)
            {
                self.usage.check(&state, schema.name())?;
            }
        }
        Ok(())
    }
}

/// The replica of `group`, if it leads and serves, and its term.
pub(super) fn leading(replicas: &Replicas, group: u64) -> Result<(Arc<ShardReplica>, u64), RequestError> {
    let replica = replicas.shard(group)?;
    replica.expect_unsealed()?;
    let term = replica.raft.leading_term().map_err(|error| RequestError::from_not_serving(group, &error))?;
    Ok((replica, term))
}

/// Whether it only removes rows, which neither a quota nor a low disk prevents.
pub(super) fn frees_space(body: &[u8]) -> bool {
    PushBody::parse(body).is_ok_and(|body| body.sections().all(|section| !section.operation.has_values()))
}

/// Keeps the workers from before a namespace's restore off its new tables, until the shards learn that their sessions ended.
pub(super) fn check_not_replaced(state: &MetaState, body: &PushBody<'_>) -> Result<(), RequestError> {
    let is_filled = |number| state.tables.iter().any(|table| table.number == number && table.restoring > 0);
    let is_early =
        state.namespace_restore.is_some() && body.sections().any(|section| is_filled(section.table));
    let session = state
        .sessions
        .binary_search_by_key(&body.session, |known| known.session)
        .map(|at| &state.sessions[at]);
    if is_early
        || session
            .is_ok_and(|it| it.ending && it.worker.is_some_and(|worker| has_replaced(state, worker.job)))
    {
        return Err(RequestError::new(ErrorKind::Unavailable, "the namespace is being restored").retry_soon());
    }
    Ok(())
}

/// An audit line for each table that a push clears.
pub(super) fn audit_clears(tenant: &Tenant, replica: &ShardReplica, body: &PushBody<'_>) -> Vec<Audit> {
    let audit = |table: u32| {
        let schema = replica.reader.schema(table);
        let name = schema
            .as_ref()
            .map_or("an unknown table", |it| tenant.scope.local(it.name()).unwrap_or(it.name()));
        tenant.audit("ParameterService/Clear", &format!("{name} (shard {})", replica.listed.shard))
    };
    body.sections()
        .filter(|section| section.operation == Operation::Clear)
        .filter_map(|it| audit(it.table))
        .collect()
}
