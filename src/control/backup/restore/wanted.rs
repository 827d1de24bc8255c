//! The tables that a table restore takes from its checkpoint.

use evershard_checkpoint::manifest::TableEntry;
use evershard_meta::state::{find_table, serving};
use evershard_meta::{namespaces, table_restore};
use evershard_node::error::RequestError;
use evershard_process::random_id;
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::{
    BeginTables, ErrorKind, MetaJob, MetaState, NamespaceRestore, RestoreCheckpointRequest, RestorePlan,
    RestoredTable, TableDefinition, WorkerState,
};

use super::plan::{Plan, refused};

/// What is restored: tables as the manifest has them, and their definitions.
pub(super) struct Wanted<'a> {
    pub(super) entries: Vec<&'a TableEntry>,
    definitions: Vec<TableDefinition>,
    reports: Vec<RestoredTable>,
}

impl<'a> Wanted<'a> {
    pub(super) fn of(plan: &'a Plan, request: &RestoreCheckpointRequest) -> Result<Self, RequestError> {
        let invalid = |what: String| RequestError::new(ErrorKind::Invalid, what);
        if request.shards > 0 || request.replicas > 0 || request.force {
            let what = "--shards, --replicas and --force do not apply to a restore of some tables or of one \
                 namespace among several, which uses the existing shards; to rebuild the shards, restore a \
                 checkpoint of --namespace '*'";
            return Err(invalid(what.into()));
        }
        let (mut entries, mut definitions, mut reports) = (Vec::new(), Vec::new(), Vec::new());
        let all = plan.content.tables.iter().map(|table| &table.name).filter(|_| request.tables.is_empty());
        let all_reports = plan.reports();
        for name in request.tables.iter().chain(all) {
            let Some(entry) = plan.content.tables.iter().find(|table| table.name == *name) else {
                let known: Vec<&str> = plan.content.tables.iter().map(|table| table.name.as_str()).collect();
                let known = known.join(", ");
                return Err(invalid(format!(
                    "checkpoint {} has no table {name:?}; it has: {known}",
                    plan.content.name
                )));
            };
            definitions.push(entry.decode().map_err(|error| {
                RequestError::new(ErrorKind::Corrupt, format!("table {name:?} in the manifest: {error}"))
            })?);
            reports.extend(all_reports.iter().find(|report| report.number == entry.number).cloned());
            entries.push(entry);
        }
        Ok(Wanted { entries, definitions, reports })
    }

    /// The command that begins the restore of these tables, and its outline. `whole` gets its id and the plan's jobs.
    pub(super) fn begin(
        &self,
        state: &MetaState,
        plan: &Plan,
        whole: Option<NamespaceRestore>,
    ) -> Result<(BeginTables, RestorePlan), RequestError> {
        let id = (uuid::Uuid::new_v4().as_u128() as u64).max(1);
        let ordered = self
            .entries
            .iter()
            .zip(&self.definitions)
            .filter(|(entry, _)| plan.ages.is_ordered(entry.number));
        let ordered = ordered.map(|(_, definition)| definition.name.clone()).collect();
        let mut begin = BeginTables { id, tables: self.definitions.clone(), ordered, whole: None };
        let replaced = self.definitions.iter().filter(|table| find_table(state, &table.name).is_some());
        let mut outline = RestorePlan {
            rows: self.reports.iter().map(|table| table.rows).sum(),
            bytes: self.reports.iter().map(|table| table.bytes).sum(),
            shards: serving(state).count() as u32,
            replicas: state.replicas,
            tables: self.reports.clone(),
            replaced_tables: replaced.count() as u32,
            incomplete: plan.content.incomplete_jobs(),
            ..RestorePlan::default()
        };
        if let Some(whole) = whole {
            let mut jobs = plan.jobs(state)?;
            for job in jobs.iter_mut().filter(|_| whole.fork.is_some()) {
                mark_copy(state, job, &plan.copy_of);
            }
            outline.jobs = plan.content.jobs.iter().map(|job| job.name.clone()).collect();
            let dropped =
                whole.dropped_tables.iter().filter_map(|number| state.tables.numbered((*number).into()));
            outline.dropped_tables =
                dropped.map(|table| split(table_restore::name_of(table)).1.to_owned()).collect();
            let scope: Scope = whole.namespace.parse().unwrap_or_default();
            let workers = namespaces::jobs(state, &scope)
                .filter(|job| whole.fork.is_none() && [0, job.number].contains(&whole.only_job))
                .flat_map(|job| &job.workers);
            outline.fenced_workers =
                workers.filter(|worker| worker.state() == WorkerState::Live).count() as u32;
            begin.whole = Some(NamespaceRestore { id, jobs, ..whole });
        }
        table_restore::check(state, &begin).map_err(|outcome| refused(&outcome))?;
        Ok((begin, outline))
    }
}

/// A copy keeps the id of its `source`, as any restored job does, and is another branch of the same history.
fn mark_copy(state: &MetaState, job: &mut MetaJob, source: &str) {
    let has_descent = job.id != 0 && state.cluster_version >= CLUSTER_VERSION_HISTORIES;
    let Some(lineage) = job.lineage.as_mut().filter(|_| has_descent) else {
        job.id = random_id();
        job.lineage = None;
        return;
    };
    source.clone_into(&mut lineage.copy_of);
    if lineage.first_name.is_empty() {
        source.clone_into(&mut lineage.first_name);
    }
}
