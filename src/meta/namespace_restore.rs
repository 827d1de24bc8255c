//! What the restore of a whole namespace adds to a restore of its tables (`table_restore`): its jobs.
//!
//! The jobs get new numbers, because shards apply each step of a job number only once. They replace the old jobs in the entry
//! that gives the new tables their names, which also fences the old workers. A rewind or a fork of one run takes the same path.

use evershard_proto::namespace::Scope;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, NamespaceRestore, TableDefinition};

use super::bookkeeping::is_disposable;
use super::jobs::{self, check_definition, name_of};
use super::restore::job_of;
use super::state::{conflict, find_table, refused};
use super::{discarded, namespaces, table_restore};

/// Workers from before this many restores are told that their job is unknown, instead of that they are fenced.
const FORMER_NUMBERS_MAX: usize = 16;

/// Whether a restore has replaced the job that had this number.
pub fn has_replaced(state: &MetaState, job: u64) -> bool {
    state.jobs.iter().any(|known| known.former_numbers.contains(&job))
}

/// Whether it replaces the whole namespace.
fn is_whole(restore: &NamespaceRestore) -> bool {
    restore.only_job == 0 && restore.fork.is_none()
}

/// Whether a command has to wait for the running restore.
pub(super) fn blocks(state: &MetaState, command: &Command) -> bool {
    let Some(restore) = &state.namespace_restore else { return false };
    let name = match command {
        Command::CreateTable(create) | Command::CreateTensor(create) => {
            create.definition.as_ref().map(|it| &it.name)
        }
        Command::CreateJob(create) | Command::ResizeJob(create) | Command::ReplaceLease(create) => {
            create.definition.as_ref().map(|it| &it.name)
        }
        Command::RemoveJob(remove) => Some(&remove.name),
        // The run that a fork replaces must stay stopped.
        Command::JoinJob(join) if restore.fork.is_some() => Some(&join.job),
        Command::BeginRestore(_) => return true,
        _ => None,
    };
    if !is_whole(restore) {
        return name.is_some_and(|name| restore.jobs.iter().any(|job| name_of(job) == name));
    }
    name.is_some_and(|name| Scope::of(name).as_str() == restore.namespace)
}

/// As in a restore of the cluster, nothing may exist that the checkpoint does not replace.
pub(super) fn check(
    state: &MetaState,
    tables: &[TableDefinition],
    restore: &NamespaceRestore,
) -> Option<MetaOutcome> {
    let Ok(scope) = restore.namespace.parse::<Scope>() else {
        return Some(refused("the namespace is invalid"));
    };
    for job in &restore.jobs {
        if let Err(error) = check_definition(&job.definition.clone().unwrap_or_default()) {
            return Some(refused(error));
        }
    }
    if restore.only_job != 0 {
        let is_gone = state.jobs.numbered(restore.only_job).is_none();
        return is_gone.then(|| conflict("the job was removed or restored meanwhile"));
    }
    let most = jobs::stored_max(state);
    if let Some(swap) = &restore.fork {
        let no_room = || match swap.job {
            0 if state.jobs.len() >= most => {
                Some(refused(format!("the cluster has {most} jobs already: remove some")))
            }
            0 => namespaces::check_one_more_job(state, &swap.name),
            _ => None,
        };
        return discarded::obstacle_to_fork(state, swap, tables).or_else(no_room);
    }
    if state.jobs.len() - namespaces::jobs(state, &scope).count() + restore.jobs.len() > most {
        return Some(refused(format!("the cluster would have more than {most} jobs: remove some")));
    }
    let lacks = |what: &str, name: &str, verb: &str| {
        let name = scope.local(name).unwrap_or(name);
        conflict(format!(
            "the checkpoint has no {what} {name:?}, and a restore replaces all of namespace {scope}: {verb} the {what} first"
        ))
    };
    let table = namespaces::tables(state, &scope)
        .map(table_restore::name_of)
        .find(|name| tables.iter().all(|new| new.name != *name) && !is_disposable(state, name));
    let job = namespaces::jobs(state, &scope)
        .map(name_of)
        .find(|name| restore.jobs.iter().all(|new| name_of(new) != *name) && !is_disposable(state, name));
    table.map(|name| lacks("table", name, "drop")).or(job.map(|name| lacks("job", name, "remove")))
}

pub(super) fn begin(state: &mut MetaState, mut restore: NamespaceRestore) {
    for job in &mut restore.jobs {
        state.next_job += 1;
        job.number = state.next_job;
    }
    state.namespace_restore = Some(restore);
}

pub(super) fn finish(state: &mut MetaState, id: u64) {
    let Some(restore) = state.namespace_restore.take_if(|restore| restore.id == id) else { return };
    let is_whole = is_whole(&restore);
    // A copy that replaces a run of the same descent continues that one's schedule and history.
    let mut predecessor = None;
    if let Some(swap) = &restore.fork {
        let is_related = |old: &&MetaJob| restore.jobs.iter().any(|new| new.id == old.id);
        predecessor = jobs::find_job(state, &swap.name).filter(is_related).cloned();
        discarded::make_way(state, swap);
    }
    if !restore.dropped_tables.is_empty() {
        discarded::drop_tables(state, &restore.dropped_tables);
    }
    for at in 0..state.tables.len() {
        let new = &state.tables[at];
        // Clients take a new table with an origin to mean that all workers of the namespace are fenced.
        if new.restoring == id
            && is_whole
            && let Some(old) = find_table(state, table_restore::name_of(new))
        {
            state.tables[at].origin = if old.origin == 0 { old.number } else { old.origin };
        }
    }
    let is_leftover = |state: &MetaState, name: &str| {
        is_whole && Scope::of(name).as_str() == restore.namespace && is_disposable(state, name)
    };
    for at in 0..state.tables.len() {
        if state.tables[at].restoring == 0 && is_leftover(state, table_restore::name_of(&state.tables[at])) {
            (state.tables[at].dropped, state.tables[at].active) = (true, false);
            state.version += 1;
        }
    }
    while let Some(at) = state.jobs.iter().position(|job| is_leftover(state, name_of(job))) {
        jobs::take(state, at);
    }
    for job in restore.jobs {
        let (number, at) = (job.number, state.jobs.iter().position(|old| name_of(old) == name_of(&job)));
        let old = at.map(|at| jobs::take(state, at));
        let mut job = job_of(job, number, old.as_ref().or(predecessor.as_ref()));
        if let Some(old) = old {
            job.former_numbers =
                [old.number].into_iter().chain(old.former_numbers).take(FORMER_NUMBERS_MAX).collect();
        }
        state.jobs.push(job);
    }
}
