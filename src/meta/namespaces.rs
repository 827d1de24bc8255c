//! Namespaces in the meta group's state: what each contains, and the quotas on tables and jobs.

use std::collections::BTreeSet;

use evershard_proto::cluster_version::CLUSTER_VERSION_NAMESPACES;
use evershard_proto::namespace::{DISCARDED, Scope, split};
use evershard_proto::v1::{ErrorKind, MetaJob, MetaOutcome, MetaState, MetaTable, Quota, TableDefinition};

use super::discarded;
use super::jobs::{self, of_kind};
use super::state::{find_table, refused};
use super::table_restore::name_of;

const QUOTAS_MAX: usize = 4096;

/// Those that have a table, a job or a quota, and the default one.
pub fn all(state: &MetaState) -> BTreeSet<Scope> {
    let names = state.tables.iter().map(name_of).chain(state.jobs.iter().map(jobs::name_of));
    let limited = state.quotas.iter().filter_map(|quota| quota.namespace.parse().ok());
    let names = names.chain(state.discarded.iter().map(discarded::name_of));
    names
        .map(Scope::of)
        .filter(|scope| scope.as_str() != DISCARDED)
        .chain(limited)
        .chain([Scope::default()])
        .collect()
}

/// Whether no table, job or discarded run is outside the scope.
pub fn has_everything(state: &MetaState, scope: &Scope) -> bool {
    let tables = state.tables.iter().map(name_of).filter(|name| split(name).0 != DISCARDED);
    let jobs = state.jobs.iter().map(jobs::name_of);
    tables.chain(jobs).chain(state.discarded.iter().map(discarded::name_of)).all(|name| scope.contains(name))
}

/// Without those that are dropped or being restored.
pub fn tables<'a>(state: &'a MetaState, scope: &'a Scope) -> impl Iterator<Item = &'a MetaTable> {
    state
        .tables
        .iter()
        .filter(|table| !table.dropped && table.restoring == 0 && scope.contains(name_of(table)))
}

pub fn jobs<'a>(state: &'a MetaState, scope: &'a Scope) -> impl Iterator<Item = &'a MetaJob> {
    state.jobs.iter().filter(|job| scope.contains(jobs::name_of(job)))
}

/// The state with only the scope's tables and jobs, under their local names.
pub fn view(state: &MetaState, scope: &Scope) -> MetaState {
    let localize =
        |name: &mut String| scope.local(name).map(str::to_owned).map(|local| *name = local).is_some();
    let mut state = state.clone();
    state.tables.retain_mut(|table| table.definition.as_mut().is_none_or(|it| localize(&mut it.name)));
    state.jobs.retain_mut(|job| job.definition.as_mut().is_none_or(|it| localize(&mut it.name)));
    state
}

pub fn quota<'a>(state: &'a MetaState, namespace: &str) -> Option<&'a Quota> {
    state.quotas.iter().find(|quota| quota.namespace == namespace)
}

/// The text of a refusal, if `needed` is past a limit.
pub fn excess(namespace: &str, unit: &str, needed: u64, limit: u64) -> Option<String> {
    (limit > 0 && needed > limit).then(|| {
        format!("namespace {namespace} exceeds its quota of {limit} {unit}, with {needed}: remove some, or raise it with `evershardctl namespace set-quota`")
    })
}

/// Refuses tables whose new names would take a namespace past its quota.
pub(super) fn check_more_tables(state: &MetaState, more: &[TableDefinition]) -> Option<MetaOutcome> {
    let what = state.quotas.iter().find_map(|quota| {
        let scope: Scope = quota.namespace.parse().ok()?;
        let new = more
            .iter()
            .filter(|it| scope.contains(&it.name) && find_table(state, &it.name).is_none())
            .count();
        let needed = if new > 0 { new + tables(state, &scope).count() } else { 0 };
        excess(&quota.namespace, "tables", needed as u64, quota.tables.into())
    });
    what.map(|what| of_kind(ErrorKind::TooLarge, what))
}

pub(super) fn check_one_more_job(state: &MetaState, name: &str) -> Option<MetaOutcome> {
    let scope = Scope::of(name);
    let limit = quota(state, scope.as_str())?.jobs;
    let what = excess(scope.as_str(), "jobs", jobs(state, &scope).count() as u64 + 1, limit.into());
    what.map(|what| of_kind(ErrorKind::TooLarge, what))
}

pub(super) fn apply_set_quota(state: &mut MetaState, new: Quota) -> MetaOutcome {
    if state.cluster_version < CLUSTER_VERSION_NAMESPACES {
        return refused(format!("quotas need cluster version {CLUSTER_VERSION_NAMESPACES}"));
    }
    if state.quotas.len() >= QUOTAS_MAX && quota(state, &new.namespace).is_none() {
        return refused(format!("the cluster has {QUOTAS_MAX} quotas already: remove some"));
    }
    state.quotas.retain(|quota| quota.namespace != new.namespace);
    if (new.bytes, new.tables, new.jobs) != (0, 0, 0) {
        state.quotas.push(new);
    }
    state.version += 1;
    MetaOutcome::default()
}
