//! What a push or a BSP contribution has to pass: leadership, disk space and the rules of its namespace.

use std::collections::HashMap;
use std::sync::Arc;

use evershard_meta::namespace_restore::has_replaced;
use evershard_meta::state::find_group;
use evershard_meta::{guards, jobs};
use evershard_model::TableSchema;
use evershard_node::Usage;
use evershard_node::disk::PushGate;
use evershard_node::replica::{Replicas, ShardReplica};
use evershard_proto::namespace::split;
use evershard_proto::push_body::{Operation, PushBody};
use evershard_proto::v1::{ErrorKind, MetaState};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;

use super::RequestError;
use crate::access::{Audit, KnownCluster, Tenant};

type Pair = (u64, u64);

#[derive(Clone)]
pub(crate) struct WriteAccess {
    pub(super) push_gate: Arc<PushGate>,
    pub(super) known: KnownCluster,
    usage: Arc<Usage>,
    /// By group and job: the term and step in which parts were accepted past a quota.
    past_quota: Arc<Mutex<HashMap<Pair, Pair>>>,
}

impl WriteAccess {
    pub(crate) fn new(usage: Arc<Usage>, push_gate: Arc<PushGate>, known: KnownCluster) -> Self {
        WriteAccess { push_gate, known, usage, past_quota: Arc::default() }
    }

    /// Checks who owns the tables, and their quotas. `TableService` checks quotas itself, for all shards at once.
    pub(super) fn check_tables(
        &self,
        tenant: &Tenant,
        replica: &ShardReplica,
        body: &PushBody<'_>,
    ) -> Result<(), RequestError> {
        self.check_writer(tenant, body)?;
        self.check_quotas(tenant, replica, body)
    }

    /// The same for a part of a BSP step. A step whose parts were accepted must be able to end under another leader, so resent
    /// parts pass a quota. Clients could claim that of any part, so it holds for only one step of a job in a term.
    pub(super) fn check_part(
        &self,
        tenant: &Tenant,
        (replica, term): (&ShardReplica, u64),
        body: &PushBody<'_>,
        (job, is_resent): (u64, bool),
    ) -> Result<(), RequestError> {
        self.check_writer(tenant, body)?;
        let (key, now) = ((replica.listed.group, job), (term, body.clock));
        let within = self.check_quotas(tenant, replica, body);
        let mut past_quota = self.past_quota.lock();
        if within.is_ok() {
            past_quota.remove(&key);
        } else if is_resent
            && !Mutant::ResendRefused.is_on()
            && past_quota.get(&key).is_none_or(|then| *then == now || then.0 < term)
        {
            let state = (self.known)();
            past_quota.retain(|(group, job), _| {
                find_group(&state, *group).is_some() && state.jobs.numbered(*job).is_some()
            });
            past_quota.insert(key, now);
            return Ok(());
        }
        within
    }

    /// Checks a table that rows of another are copied into, through the leader of `group`.
    pub(super) fn check_copy(
        &self,
        state: &MetaState,
        group: u64,
        table: &TableSchema,
    ) -> Result<(), RequestError> {
        self.push_gate.check(group)?;
        if state
            .guards
            .iter()
            .any(|guard| guard.tables.contains(&table.number()) && state.jobs.numbered(guard.job).is_some())
        {
            return Err(RequestError::new(
                ErrorKind::Conflict,
                "the table is a copy that only its follower writes to",
            ));
        }
        self.usage.check(state, table.name())
    }

    /// Refuses a hold on a copy that only its follower writes to.
    pub(super) fn check_hold(&self, tables: &[u32]) -> Result<(), RequestError> {
        let state = (self.known)();
        tables.iter().try_for_each(|table| check_unguarded(&state, *table, 0))
    }

    fn check_writer(&self, tenant: &Tenant, body: &PushBody<'_>) -> Result<(), RequestError> {
        let state = (self.known)();
        body.sections().try_for_each(|section| {
            tenant.check_table(section.table)?;
            check_unguarded(&state, section.table, body.session)
        })
    }

    fn check_quotas(
        &self,
        tenant: &Tenant,
        replica: &ShardReplica,
        body: &PushBody<'_>,
    ) -> Result<(), RequestError> {
        let state = (self.known)();
        if state.quotas.is_empty() || tenant.scope.is_all() {
            return Ok(());
        }
        let growing = body.sections().filter(|section| section.operation.has_values());
        let mut schemas = growing.filter_map(|section| replica.reader.schema(section.table));
        schemas.try_for_each(|schema| self.usage.check(&state, schema.name()))
    }
}

fn check_unguarded(state: &MetaState, table: u32, session: u64) -> Result<(), RequestError> {
    let Some(job) = guards::obstacle(state, table, session) else { return Ok(()) };
    let what = format!(
        "the table is a copy that only job {:?} writes to. To train on it, stop the follower and remove that job",
        split(jobs::name_of(job)).1
    );
    Err(RequestError::new(ErrorKind::Conflict, what))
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
    let session = state.sessions.numbered(body.session);
    if is_early
        || session
            .is_some_and(|it| it.ending && it.worker.is_some_and(|worker| has_replaced(state, worker.job)))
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
