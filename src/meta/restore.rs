//! Restores in the meta group's state: new groups beside those that serve, and the flip that puts them in their place.
//!
//! ```text
//! begin: groups that are built -> (filled, counted) -> commit: rolled forward from here on -> (old ones sealed) -> finish: the flip
//!                              \-> abort: they go, nothing has changed
//! ```
//!
//! Invariants:
//! - one restore at a time; while one is under way no table or job is made, changed or removed;
//! - until it is committed, nothing that serves is touched; from then on it can only be finished, by whoever leads the meta group;
//! - no session lives through a flip, and every incarnation of every worker is fenced by it: it rejoins, and goes on from its cursor;
//! - numbers of groups, replicas, sessions and epochs go on: none comes back.
//!
//! Pure, as all of the meta state. Not here: filling, counting, sealing (`backup::restore`).

use std::collections::BTreeSet;

use evershard_model::TableSchema;
use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use evershard_proto::cluster_version::{
    CLUSTER_VERSION_EXACT_COPIES, CLUSTER_VERSION_HISTORIES, CLUSTER_VERSION_RESTORES,
    CLUSTER_VERSION_WHOLE_JOBS,
};
use evershard_proto::limits::{SHARDS_MAX, TABLES_MAX};
use evershard_proto::namespace::{DISCARDED, split};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, BeginRestore, DeadWorkerPolicy, ErrorKind, GroupStanding, JobSteps, MetaJob, MetaOutcome,
    MetaRestore, MetaState, MetaTable, MetaWorker, WorkerState,
};

use super::bookkeeping::is_disposable;
use super::discarded;
use super::jobs::{check_definition, find_job, of_kind};
use super::placement::plan_shards;
use super::state::{META_SHARD, conflict, refused};

/// What a command hears that must wait for a restore; `None` when it need not.
pub(super) fn keeps_waiting(state: &MetaState, command: &Command) -> Option<MetaOutcome> {
    let restore = state.restore.as_ref()?;
    let waits = match command {
        Command::CreateTable(_)
        | Command::CreateTensor(_)
        | Command::SetOptimizer(_)
        | Command::SetRules(_)
        | Command::SeekStream(_)
        | Command::CreateJob(_)
        | Command::ResizeJob(_)
        | Command::ReplaceLease(_)
        | Command::RemoveJob(_) => true,
        // By name it only asks which number that is.
        Command::RemoveTable(remove) => remove.number > 0,
        // It would not live through the flip, and its first pushes would be to groups that are sealed.
        Command::OpenSession(_) => restore.committed,
        _ => false,
    };
    waits.then(|| {
        let name = name_of(restore);
        of_kind(ErrorKind::Unavailable, format!("checkpoint {name:?} is being restored: try again"))
    })
}

fn name_of(restore: &MetaRestore) -> &str {
    restore.begun.as_ref().map_or("", |begun| &begun.name)
}

/// The restore that is under way, if it is this one.
fn under_way(state: &mut MetaState, id: u64) -> Option<&mut MetaRestore> {
    state.restore.as_mut().filter(|restore| restore.begun.as_ref().is_some_and(|begun| begun.id == id))
}

pub(super) fn apply_begin(state: &mut MetaState, begin: BeginRestore) -> MetaOutcome {
    if under_way(state, begin.id).is_some() {
        return MetaOutcome::default();
    }
    if let Some(other) = &state.restore {
        let what = format!("checkpoint {:?} is being restored: one at a time", name_of(other));
        return of_kind(ErrorKind::Unavailable, what);
    }
    if let Err(refused) = check(state, &begin) {
        return *refused;
    }
    super::splits::cancel(state, |_| true);
    let first = (state.next_group, state.next_replica);
    let mut groups = plan_shards((begin.shards, begin.replicas), &begin.nodes, first);
    for group in &mut groups {
        group.set_standing(GroupStanding::Building);
    }
    state.next_group += groups.len() as u64;
    state.next_replica += groups.iter().map(|group| group.replicas.len() as u64).sum::<u64>();
    state.groups.extend(groups);
    let mut job_numbers = Vec::new();
    for job in &begin.jobs {
        let known = find_job(state, job_name(job)).map(|known| known.number);
        job_numbers.push(known.unwrap_or_else(|| {
            state.next_job += 1;
            state.next_job
        }));
    }
    let kept = state.discarded.iter().filter(|run| discarded::survives(state, run, &begin));
    let steps_of = |job: &MetaJob| JobSteps { job: job.number, steps: job.step };
    let kept_runs = kept.filter_map(|run| run.job.as_ref()).map(steps_of).collect();
    state.restore =
        Some(MetaRestore { begun: Some(begin), job_numbers, kept_runs, ..MetaRestore::default() });
    MetaOutcome::default()
}

fn job_name(job: &MetaJob) -> &str {
    job.definition.as_ref().map_or("", |definition| &definition.name)
}

/// Why a restore may not begin, if it may not: what `BeginRestore` would be answered.
pub fn check(state: &MetaState, begin: &BeginRestore) -> Result<(), Box<MetaOutcome>> {
    let no = |outcome: MetaOutcome| Err(Box::new(outcome));
    let version = state.cluster_version;
    if version < CLUSTER_VERSION_RESTORES {
        return no(refused(format!(
            "restoring needs cluster version {CLUSTER_VERSION_RESTORES}, the cluster is of version {version}"
        )));
    }
    if !(1..=SHARDS_MAX).contains(&begin.shards) {
        return no(refused(format!("a cluster has 1 to {SHARDS_MAX} shards, not {}", begin.shards)));
    }
    let are_known = begin.nodes.iter().all(|id| state.nodes.iter().any(|node| node.id == *id));
    // Each of them once, at the most: places are made for as many.
    let are_known = are_known && begin.nodes.len() <= state.nodes.len();
    if begin.replicas == 0 || begin.nodes.is_empty() || !are_known {
        return no(refused("a shard has at least one replica, on nodes of the cluster"));
    }
    if begin.tables.len() > TABLES_MAX || begin.jobs.len() > super::jobs::stored_max(state) {
        return no(refused("the checkpoint has more tables or jobs than a cluster allows"));
    }
    let (mut numbers, mut names) = (BTreeSet::new(), BTreeSet::new());
    for table in &begin.tables {
        let schema = match TableSchema::from_description(table) {
            Ok(schema) => schema,
            Err(error) => return no(refused(format!("table number {}: {error}", table.number))),
        };
        if table.number == 0 || !numbers.insert(table.number) || !names.insert(schema.name().to_owned()) {
            return no(refused(format!(
                "table {:?} has number 0, or a duplicate number or name",
                schema.name()
            )));
        }
    }
    let mut names = BTreeSet::new();
    for job in &begin.jobs {
        let definition = job.definition.clone().unwrap_or_default();
        if let Err(error) = check_definition(&definition) {
            return no(refused(error));
        }
        if !names.insert(definition.name.clone()) || job.workers.is_empty() {
            return no(refused(format!("job {:?} is listed twice or has no workers", definition.name)));
        }
    }
    check_present(state, begin)
}

/// Whether what is in the cluster now can be replaced: nothing goes that the checkpoint has nothing for.
fn check_present(state: &MetaState, begin: &BeginRestore) -> Result<(), Box<MetaOutcome>> {
    let no = |outcome: MetaOutcome| Err(Box::new(outcome));
    for table in &state.tables {
        let name = table.definition.as_ref().map_or("", |definition| definition.name.as_str());
        let is_changing = table.dropped || !table.active || table.told_version < table.definition_version;
        // A change never completes while a shard is lost, which is what a forced restore is for.
        if is_changing && !(begin.force && state.cluster_version >= CLUSTER_VERSION_EXACT_COPIES) {
            let what = format!("table {name:?} is still being made, changed or dropped: try again");
            return no(of_kind(ErrorKind::Unavailable, what));
        }
        let new_name =
            |new: &v1::TableDescription| new.definition.as_ref().map_or("", |d| d.name.as_str()) == name;
        if table.active && !table.dropped && !begin.tables.iter().any(new_name) && !is_disposable(state, name)
        {
            return no(conflict(format!(
                "the checkpoint has no table {name:?}, and a restore replaces everything: drop the table first"
            )));
        }
        // The number may be another: the table was restored by itself, or dropped and made again. But who has a table open knows it by
        // its number, and must not find another one there.
        // A discarded table has the number that it had in the checkpoints of its run, and nobody can use it.
        let is_discarded = state.cluster_version >= CLUSTER_VERSION_HISTORIES && split(name).0 == DISCARDED;
        if !is_discarded && begin.tables.iter().any(|new| new.number == table.number && !new_name(new)) {
            return no(conflict(format!(
                "table {name:?} has the number {} of another table of the checkpoint, which is of another cluster: drop the table first",
                table.number
            )));
        }
    }
    for job in &state.jobs {
        let name = job_name(job);
        if !begin.jobs.iter().any(|new| job_name(new) == name) && !is_disposable(state, name) {
            return no(conflict(format!(
                "the checkpoint has no job {name:?}, and its tables are replaced: remove the job first"
            )));
        }
    }
    Ok(())
}

pub(super) fn apply_commit(state: &mut MetaState, commit: &v1::CommitRestore) -> MetaOutcome {
    let next_session = state.next_session;
    let Some(restore) = under_way(state, commit.id) else {
        return conflict("the restore was aborted meanwhile: nothing has changed");
    };
    if !restore.committed {
        restore.committed = true;
        restore.session_floor = next_session;
    }
    MetaOutcome::default()
}

pub(super) fn apply_abort(state: &mut MetaState, abort: &v1::AbortRestore) -> MetaOutcome {
    match under_way(state, abort.id) {
        Some(restore) if restore.committed => conflict(format!(
            "the restore of {:?} is committed: it can no longer be aborted",
            name_of(restore)
        )),
        Some(_) => {
            state.groups.retain(|group| group.standing() != GroupStanding::Building);
            state.restore = None;
            MetaOutcome::default()
        }
        None => MetaOutcome::default(),
    }
}

pub(super) fn apply_finish(state: &mut MetaState, finish: &v1::FinishRestore) -> MetaOutcome {
    match under_way(state, finish.id) {
        Some(restore) if restore.committed => {}
        Some(_) => return refused("the restore is not committed"),
        // Finished already.
        None => return MetaOutcome::default(),
    }
    let Some(MetaRestore { begun: Some(begun), job_numbers, kept_runs, .. }) = state.restore.take() else {
        return MetaOutcome::default();
    };
    let stays =
        |group: &v1::GroupPlacement| group.shard == META_SHARD || group.standing() == GroupStanding::Building;
    state.groups.retain(stays);
    for group in state.groups.iter_mut() {
        group.set_standing(GroupStanding::Serving);
    }
    if !begun.keeps_replica_count {
        state.replicas = begun.replicas;
    }
    let highest = begun.tables.iter().map(|table| table.number).max().unwrap_or(0);
    state.next_table = state.next_table.max(highest.saturating_add(1));
    let restored = state.cluster_version >= CLUSTER_VERSION_WHOLE_JOBS;
    let tables = begun.tables.into_iter().map(|table| table_of(table, &begun.ordered));
    state.tables = tables.map(|table| MetaTable { restored, ..table }).collect();
    let former = std::mem::take(&mut state.jobs);
    let jobs = begun.jobs.into_iter().zip(job_numbers);
    state.jobs = jobs
        .map(|(job, number)| {
            let known = former.numbered(number);
            job_of(job, number, known)
        })
        .collect();
    state.sessions.clear();
    state.finished_splits.clear();
    state.decisions.clear();
    state.guards.clear();
    if state.cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS {
        state.replacements.clear();
        discarded::keep_only(state, &kept_runs);
    }
    state.version += 1;
    MetaOutcome::default()
}

fn table_of(table: v1::TableDescription, ordered: &[u32]) -> MetaTable {
    MetaTable {
        ordered: ordered.contains(&table.number),
        number: table.number,
        definition: table.definition,
        definition_version: table.definition_version,
        told_version: table.definition_version,
        active: true,
        ..MetaTable::default()
    }
}

/// A job as it was, with incarnations that nobody is.
pub(super) fn job_of(job: MetaJob, number: u64, known: Option<&MetaJob>) -> MetaJob {
    let mut next_epoch = known.map_or(0, |known| known.next_epoch);
    let schedule_progress = super::schedule_progress::after_restore(&job, known);
    let aborts = job.definition.as_ref().is_some_and(|known| known.dead_worker() == DeadWorkerPolicy::Abort);
    let workers = job.workers.into_iter().map(|worker| {
        next_epoch += 1;
        let state = match worker.state() {
            WorkerState::Done => WorkerState::Done,
            // Whom nobody waited for is not waited for. Of a job that ends with one of its workers everybody is to come back.
            WorkerState::Dead if !aborts => WorkerState::Dead,
            WorkerState::Absent | WorkerState::Live | WorkerState::Dead => WorkerState::Absent,
        };
        MetaWorker {
            state: state.into(),
            epoch: next_epoch,
            clock: worker.clock,
            barriers: worker.barriers,
            cursor: worker.cursor,
            ..MetaWorker::default()
        }
    });
    let workers = workers.collect();
    let mut definition = job.definition;
    let said = known.and_then(|known| known.definition.as_ref()).filter(|said| said.checkpoints.is_some());
    if let (Some(definition), Some(said)) = (&mut definition, said) {
        // No part of what a job is: what was said last counts, also that there is to be none.
        (definition.checkpoints, definition.retention) = (said.checkpoints.clone(), said.retention);
    }
    MetaJob {
        number,
        definition,
        workers,
        next_epoch,
        step: job.step,
        data: job.data,
        local_states: job
            .local_states
            .into_iter()
            .map(|state| v1::LocalState { epoch: 0, ..state })
            .collect(),
        rollback: job.rollback,
        lineage: job.lineage,
        id: job.id,
        history: known.map(|known| known.history.clone()).unwrap_or_default(),
        schedule_progress,
        paused_url: known.map(|known| known.paused_url.clone()).unwrap_or_default(),
        // Publications are told from each other by their numbers: they go on.
        publications: known.map_or(0, |known| known.publications),
        ..MetaJob::default()
    }
}

#[cfg(test)]
mod tests;
