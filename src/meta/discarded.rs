//! Runs that `fresh=True` has set aside. The last one of each name that had trained can be brought back.
//!
//! No row moves. The job leaves the list of jobs, and its tables move to the namespace [`DISCARDED`], where no client,
//! checkpoint or follower of their own namespace finds them. They still count in that one's quota of bytes.

use std::collections::BTreeSet;

use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::namespace::{DISCARDED, Scope, split};
use evershard_proto::v1::{
    BeginRestore, ErrorKind, FormerName, JobSteps, MetaJob, MetaOutcome, MetaState, MetaTable, SetAside,
    SwapRun, TableDefinition, WorkerState,
};

use super::state::{conflict, find_table};
use super::{jobs, local_state, progress, recoveries, schedule_progress, table_restore};

/// The stored name of the run.
pub fn name_of(run: &SetAside) -> &str {
    run.job.as_ref().map_or("", jobs::name_of)
}

/// Those of a namespace.
pub fn runs<'a>(state: &'a MetaState, scope: &'a Scope) -> impl Iterator<Item = &'a SetAside> {
    state.discarded.iter().filter(|run| scope.contains(name_of(run)))
}

/// Without those that were dropped since.
pub fn tables<'a>(state: &'a MetaState, run: &'a SetAside) -> impl Iterator<Item = &'a MetaTable> {
    run.tables
        .iter()
        .filter_map(|former| state.tables.numbered(former.table.into()))
        .filter(|table| !table.dropped)
}

pub(super) fn apply_swap(state: &mut MetaState, swap: &SwapRun) -> MetaOutcome {
    let current = state.jobs.position_of(swap.job).filter(|at| jobs::name_of(&state.jobs[*at]) == swap.name);
    let earlier = state.discarded.iter().position(|run| name_of(run) == swap.name);
    let returning = earlier.filter(|at| state.discarded[*at].number == swap.returning_job);
    let is_repeated = match swap.returning_job {
        0 => current.is_none(),
        number => state.jobs.numbered(number).is_some(),
    };
    if is_repeated {
        return MetaOutcome::default();
    }
    let leaving = leaving_tables(state, swap, current.map(|at| &state.jobs[at]));
    if let Some(refusal) = obstacle(state, swap, &leaving, returning.map(|at| &state.discarded[at])) {
        return refusal;
    }
    let returning = returning.map(|at| state.discarded.remove(at));
    let successor = current.map(|at| state.jobs[at].clone());
    make_way(state, swap);
    if let Some(run) = returning {
        for former in run.tables {
            rename(state, former.table, former.name);
        }
        let mut job = run.job.unwrap_or_default();
        recoveries::bring_back(state, &job);
        if let Some(successor) = successor.filter(|_| state.cluster_version >= CLUSTER_VERSION_HISTORIES) {
            schedule_progress::after_return(&mut job, &successor);
        }
        state.jobs.push(job);
    }
    state.version += 1;
    MetaOutcome::default()
}

/// Sets the run of this name aside, or drops it if it has not trained.
pub(super) fn make_way(state: &mut MetaState, swap: &SwapRun) {
    let current = state.jobs.iter().position(|job| jobs::name_of(job) == swap.name);
    let leaving = leaving_tables(state, swap, current.map(|at| &state.jobs[at]));
    match current.map(|at| jobs::take(state, at)).filter(|job| progress::clock(job) > 0) {
        Some(job) => set_aside(state, job, &leaving, swap),
        None => drop_tables(state, &leaving),
    }
}

/// Why a fork with these tables cannot take the place of the run of its name.
pub(super) fn obstacle_to_fork(
    state: &MetaState,
    swap: &SwapRun,
    tables: &[TableDefinition],
) -> Option<MetaOutcome> {
    let leaving = leaving_tables(state, swap, jobs::find_job(state, &swap.name));
    obstacle(state, swap, &leaving, None).or_else(|| {
        let mut namesakes = tables.iter().filter_map(|table| find_table(state, &table.name));
        let taken =
            split(table_restore::name_of(namesakes.find(|table| !leaving.contains(&table.number))?)).1;
        Some(conflict(format!(
            "the copy needs the name of table {taken:?}: drop that, or choose another name"
        )))
    })
}

fn leaving_tables(state: &MetaState, swap: &SwapRun, job: Option<&MetaJob>) -> Vec<u32> {
    let named = swap.tables.iter().filter_map(|number| state.tables.numbered((*number).into()));
    let states = job
        .into_iter()
        .flat_map(|job| job.local_states.iter().filter_map(|local| local_state::table_of(state, job, local)));
    let scope = Scope::of(&swap.name);
    let own =
        named.chain(states).filter(|table| !table.dropped && scope.contains(table_restore::name_of(table)));
    let mut numbers = Vec::from_iter(own.map(|table| table.number));
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

fn obstacle(
    state: &MetaState,
    swap: &SwapRun,
    leaving: &[u32],
    returning: Option<&SetAside>,
) -> Option<MetaOutcome> {
    let name = split(&swap.name).1;
    let job = jobs::find_job(state, &swap.name);
    let unchanged = |why: &str| Some(conflict(format!("run {name:?} is unchanged: {why}")));
    if job.map_or(0, |job| job.number) != swap.job || (swap.returning_job != 0 && returning.is_none()) {
        return unchanged("it was started, restored or removed meanwhile");
    }
    let mut workers = job.iter().flat_map(|job| &job.workers);
    if workers.any(|worker| worker.state() == WorkerState::Live && worker.epoch > swap.stopped_epoch) {
        return unchanged("it is training. Stop it first, or use another name");
    }
    let is_stepping =
        job.is_some_and(|job| job.publication.is_some()) || state.decisions.numbered(swap.job).is_some();
    if is_stepping || state.restore.is_some() || table_restore::concerns(state, &Scope::of(&swap.name)) {
        let what = format!("a step of run {name:?} or a restore is in progress: try again");
        return Some(jobs::of_kind(ErrorKind::Unavailable, what));
    }
    let run = returning?;
    if tables(state, run).count() < run.tables.len() {
        return unchanged("a table of the discarded run was dropped");
    }
    let mut namesakes = run.tables.iter().filter_map(|former| find_table(state, &former.name));
    let taken = namesakes.find(|table| !leaving.contains(&table.number))?;
    unchanged(&format!(
        "the discarded run needs the name of table {:?}, so drop that first",
        split(table_restore::name_of(taken)).1
    ))
}

fn set_aside(state: &mut MetaState, mut job: MetaJob, tables: &[u32], swap: &SwapRun) {
    let earlier =
        state.discarded.iter().find(|run| name_of(run) == jobs::name_of(&job)).map(|run| run.number);
    if let Some(earlier) = earlier {
        apply_remove(state, earlier);
    }
    for worker in job.workers.iter_mut().filter(|worker| worker.state() == WorkerState::Live) {
        worker.set_state(WorkerState::Dead);
    }
    let move_out =
        |table: &u32| FormerName { table: *table, name: rename(state, *table, hidden_name(*table, swap.id)) };
    let tables = tables.iter().map(move_out).collect();
    recoveries::set_aside(state, &job);
    state.discarded.push(SetAside { number: job.number, job: Some(job), tables, at_ms: swap.at_ms });
}

fn hidden_name(table: u32, swap: u64) -> String {
    if swap == 0 { format!(" {DISCARDED}/{table}") } else { format!(" {DISCARDED}/{table}-{swap:016x}") }
}

/// Returns the former name. The meta leader tells the shards.
pub(super) fn rename(state: &mut MetaState, number: u32, name: String) -> String {
    let Some(table) = state.tables.numbered_mut(number.into()) else { return String::new() };
    table.definition_version += 1;
    std::mem::replace(&mut table.definition.get_or_insert_default().name, name)
}

pub(super) fn drop_tables(state: &mut MetaState, numbers: &[u32]) {
    for number in numbers {
        if let Some(table) = state.tables.numbered_mut((*number).into()) {
            table.dropped = true;
            table.active = false;
        }
    }
    state.version += 1;
}

pub(super) fn apply_remove(state: &mut MetaState, job: u64) -> MetaOutcome {
    if let Some(at) = state.discarded.position_of(job) {
        let run = state.discarded.remove(at);
        drop_tables(state, &Vec::from_iter(run.tables.iter().map(|former| former.table)));
    }
    MetaOutcome::default()
}

/// Whether a restore of the whole cluster has the run's tables. Their names identify the swap, and no row changes after that.
pub fn survives(state: &MetaState, run: &SetAside, begin: &BeginRestore) -> bool {
    let is_restored = |table: &MetaTable| {
        table_restore::name_of(table) != hidden_name(table.number, 0)
            && begin.tables.iter().any(|new| new.number == table.number && new.definition == table.definition)
    };
    state.cluster_version >= CLUSTER_VERSION_HISTORIES
        && tables(state, run).count() == run.tables.len()
        && tables(state, run).all(is_restored)
}

/// Follows a restore of the whole cluster. Its checkpoint has no discarded jobs, but may have their tables.
pub(super) fn keep_only(state: &mut MetaState, kept: &[JobSteps]) {
    state.discarded.retain(|run| kept.iter().any(|steps| steps.job == run.number));
    let owned = state.discarded.iter().flat_map(|run| &run.tables).map(|former| former.table);
    let owned = BTreeSet::from_iter(owned);
    let orphans = state.tables.iter().filter(|table| split(table_restore::name_of(table)).0 == DISCARDED);
    let orphans = Vec::from_iter(orphans.map(|table| table.number).filter(|number| !owned.contains(number)));
    if !orphans.is_empty() {
        drop_tables(state, &orphans);
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{JobDefinition, MetaWorker};

    use super::*;

    /// Adds a job "run" and its table "run.t", both with this number.
    fn start(state: &mut MetaState, number: u32, clock: u64, worker: WorkerState) -> SwapRun {
        let definition = Some(TableDefinition { name: "run.t".into(), ..Default::default() });
        state.tables.push(MetaTable { number, definition, active: true, ..Default::default() });
        let definition = Some(JobDefinition { name: "run".into(), ..Default::default() });
        let workers = vec![MetaWorker { state: worker.into(), epoch: 3, clock, ..Default::default() }];
        state.jobs.push(MetaJob { number: number.into(), definition, workers, ..Default::default() });
        SwapRun { name: "run".into(), job: number.into(), tables: vec![number], ..Default::default() }
    }

    fn kept(state: &MetaState) -> Vec<(u32, &str)> {
        let present = state.tables.iter().filter(|table| !table.dropped);
        present.map(|table| (table.number, table_restore::name_of(table))).collect()
    }

    #[test]
    fn only_the_last_run_that_had_trained_stays() {
        let mut state = MetaState::default();
        for (number, clock) in [(1, 5), (2, 7), (3, 0)] {
            let swap = start(&mut state, number, clock, WorkerState::Dead);
            assert_eq!(apply_swap(&mut state, &swap), MetaOutcome::default());
            assert_eq!(
                apply_swap(&mut state, &swap),
                MetaOutcome::default(),
                "a repeated call changes nothing"
            );
        }
        assert_eq!(kept(&state), [(2, " evershard.discarded/2")]);
        assert!(state.jobs.is_empty());
    }

    #[test]
    fn bringing_a_run_back_sets_its_successor_aside() {
        let mut state = MetaState::default();
        let first = start(&mut state, 1, 5, WorkerState::Done);
        apply_swap(&mut state, &first);
        let swap = SwapRun { returning_job: 1, ..start(&mut state, 2, 1, WorkerState::Live) };
        let before = state.clone();
        assert!(apply_swap(&mut state, &swap).error.contains("it is training"));
        assert_eq!(state, before);
        for _ in 0..2 {
            assert_eq!(
                apply_swap(&mut state, &SwapRun { stopped_epoch: 3, ..swap.clone() }),
                MetaOutcome::default()
            );
            assert_eq!(kept(&state), [(1, "run.t"), (2, " evershard.discarded/2")]);
            assert_eq!(jobs::find_job(&state, "run").map(progress::clock), Some(5));
        }
    }
}
