//! The ids that were forgotten, and the tables of the cluster that each record covers.
//!
//! Invariant: once a record is finished, no table that it covers has a row of its ids from before. A restore cannot break that,
//! because it leaves those rows out.

use std::collections::BTreeSet;

use evershard_proto::ancestry::origin;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::run::{draft_name, is_named_for};
use evershard_proto::v1::{Forgetting, MetaJob, MetaOutcome, MetaState};

use super::state::{find_table, refused, serving};
use super::{discarded, jobs, lines, table_restore};

/// Each manifest lists the ids of the records.
const RECORDS_MAX: usize = 16_384;
/// Of the ids of all records.
const BYTES_MAX: usize = 64 << 20;

/// Those of a namespace, or all of them.
pub fn of<'a>(state: &'a MetaState, scope: &'a Scope) -> impl Iterator<Item = &'a Forgetting> {
    state.forgettings.iter().filter(|record| scope.is_all() || record.namespace == scope.as_str())
}

/// The ids of the records that a checkpoint of this state and scope obeys.
#[must_use]
pub fn finished(state: &MetaState, scope: &Scope) -> BTreeSet<u64> {
    let mut ids = BTreeSet::from_iter(of(state, scope).map(|record| record.id));
    for unfinished in of(state, scope).filter(|record| !record.is_finished) {
        ids.remove(&unfinished.id);
    }
    ids
}

/// The line of descent of the scope's checkpoints.
fn line_of(state: &MetaState, scope: &Scope) -> String {
    let own = || origin(&state.cluster_id, serving(state).map(|shard| shard.group));
    lines::first_maker(state, scope).map_or_else(own, str::to_owned)
}

/// With those of discarded runs.
fn all_jobs(state: &MetaState) -> impl Iterator<Item = &MetaJob> {
    state.jobs.iter().chain(state.discarded.iter().filter_map(|run| run.job.as_ref()))
}

/// A record without ids for the table of this stored name. It covers the run that the table is named for, and the discarded one.
#[must_use]
pub fn for_table(state: &MetaState, table: &str) -> Forgetting {
    let scope = Scope::of(table);
    let runs = all_jobs(state).map(jobs::name_of).filter(|run| is_named_for(table, run));
    let run = runs.max_by_key(|run| run.len());
    let namesakes = all_jobs(state).filter(|job| Some(jobs::name_of(job)) == run);
    Forgetting {
        namespace: scope.to_string(),
        table: split(table).1.to_owned(),
        lines: vec![line_of(state, &scope), line_of(state, &Scope::all())],
        jobs: namesakes.map(|job| job.id).filter(|id| *id != 0).collect(),
        suffix: run.map_or("", |run| &table[run.len()..]).to_owned(),
        ..Forgetting::default()
    }
}

/// The namespaces that have a fork of the record's run, apart from its own.
#[must_use]
pub fn other_namespaces(state: &MetaState, record: &Forgetting) -> BTreeSet<String> {
    let forks = all_jobs(state).filter(|job| record.jobs.contains(&job.id));
    let namespaces = forks.map(|job| split(jobs::name_of(job)).0);
    namespaces.filter(|namespace| *namespace != record.namespace).map(str::to_owned).collect()
}

/// Whether it covers the table that has this stored name now.
#[must_use]
pub fn covers(state: &MetaState, record: &Forgetting, table: &str) -> bool {
    let named = state.jobs.iter().map(|job| (jobs::name_of(job), job.id));
    record.covers(table, &line_of(state, &Scope::of(table)), named)
}

/// The stored names of the tables that it covers. A draft follows the table from which it may be copying rows.
#[must_use]
pub fn tables(state: &MetaState, record: &Forgetting) -> Vec<String> {
    let mut found = Vec::new();
    let present = state.tables.iter().filter(|table| table.active && !table.dropped);
    for name in present.map(table_restore::name_of).filter(|name| covers(state, record, name)) {
        found.push(name.to_owned());
        let draft = Scope::of(name).stored(&draft_name(split(name).1));
        found.extend(draft.filter(|draft| find_table(state, draft).is_some()));
    }
    for run in &state.discarded {
        let named = run.job.as_ref().map(|job| (jobs::name_of(job), job.id));
        let line = line_of(state, &Scope::of(discarded::name_of(run)));
        let covered = run.tables.iter().filter(|former| record.covers(&former.name, &line, named));
        let hidden = covered.filter_map(|former| state.tables.numbered(former.table.into()));
        found.extend(
            hidden.filter(|table| !table.dropped).map(|table| table_restore::name_of(table).to_owned()),
        );
    }
    found
}

/// Whether the cluster has the record of this id and namespace.
#[must_use]
pub fn has(state: &MetaState, record: &Forgetting) -> bool {
    state.forgettings.iter().any(|known| is_same(known, record))
}

fn is_same(one: &Forgetting, other: &Forgetting) -> bool {
    one.id == other.id && one.namespace == other.namespace
}

pub(super) fn apply_record(state: &mut MetaState, record: Forgetting) -> MetaOutcome {
    if has(state, &record) {
        return MetaOutcome::default();
    }
    if !record.is_valid() {
        return refused("a record of forgotten ids has no id, or too many ids");
    }
    let bytes = state.forgettings.iter().map(|known| known.ids.len()).sum::<usize>() + record.ids.len();
    if state.forgettings.len() >= RECORDS_MAX || bytes > BYTES_MAX {
        let ids = BYTES_MAX / size_of::<u64>();
        return refused(format!("a cluster can forget at most {ids} ids, in {RECORDS_MAX} calls"));
    }
    state.forgettings.push(record);
    MetaOutcome::default()
}

pub(super) fn apply_finish(state: &mut MetaState, record: &Forgetting) -> MetaOutcome {
    let Some(known) = state.forgettings.find_mut(|known| is_same(known, record)) else {
        return refused("there is no such record of forgotten ids");
    };
    known.is_finished = true;
    MetaOutcome::default()
}
