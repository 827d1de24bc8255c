//! Restores of some tables in the meta group's state: tables that are filled under new numbers, and take the names of those that go.
//!
//! ```text
//! begin: tables that nobody sees -> (filled, counted) -> finish: each has its name, and who had it is dropped
//!                                \-> abort: they are dropped, nothing has changed
//! ```
//!
//! Invariants:
//! - one restore at a time, of whichever kind; while one is under way no table of its names is made, changed or dropped;
//! - a name means one table at every moment: the one before, or the restored one, with all of its rows;
//! - what finishes twice, or too late, changes nothing: whoever asked looks which tables there are then.
//!
//! Pure, as all of the meta state. Not here: filling and counting (`backup::restore`), restores of everything (`restore`).

use std::collections::BTreeSet;

use evershard_model::TableSchema;
use evershard_proto::cluster_version::{
    CLUSTER_VERSION_HISTORIES, CLUSTER_VERSION_RESTORES, CLUSTER_VERSION_SAFE_BACKUPS,
    CLUSTER_VERSION_SAFE_DEFAULTS, CLUSTER_VERSION_WHOLE_JOBS,
};
use evershard_proto::limits::TABLES_MAX;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, AbortTables, BeginTables, ErrorKind, FinishTables, MetaOutcome, MetaState, MetaTable,
    NamespaceRestore,
};

use super::jobs::of_kind;
use super::state::{find_table, refused};
use super::{namespace_restore, namespaces};

/// What a restored table's definition begins with: shards take no more loads from the first version on.
pub const RESTORED_VERSION: u64 = 1;

pub fn name_of(table: &MetaTable) -> &str {
    table.definition.as_ref().map_or("", |definition| &definition.name)
}

/// The id of the restore that is in progress.
pub fn running(state: &MetaState) -> Option<u64> {
    let whole = state.namespace_restore.as_ref().map(|restore| restore.id);
    whole.or_else(|| state.tables.iter().map(|table| table.restoring).find(|id| *id > 0))
}

/// Whether the restore in progress, if any, may touch this namespace.
pub(super) fn concerns(state: &MetaState, scope: &Scope) -> bool {
    if state.cluster_version < CLUSTER_VERSION_HISTORIES {
        return running(state).is_some();
    }
    state.namespace_restore.as_ref().is_some_and(|restore| restore.namespace == scope.as_str())
        || restoring(state).into_iter().any(|name| scope.contains(name))
}

/// Names of the tables that are being restored.
fn restoring(state: &MetaState) -> BTreeSet<&str> {
    state.tables.iter().filter(|table| table.restoring > 0).map(name_of).collect()
}

/// What a command hears that must wait for a restore of its table; `None` when it need not.
pub(super) fn keeps_waiting(state: &MetaState, command: &Command) -> Option<MetaOutcome> {
    if namespace_restore::blocks(state, command) {
        return Some(busy());
    }
    let of_number =
        |number: u32| state.tables.iter().find(|table| table.number == number).map_or("", name_of);
    let name = match command {
        Command::CreateTable(create) | Command::CreateTensor(create) => &create.definition.as_ref()?.name,
        Command::SetOptimizer(set) if set.number > 0 => of_number(set.number),
        Command::SetOptimizer(set) => &set.name,
        Command::SetRules(set) if set.number > 0 => of_number(set.number),
        Command::SetRules(set) => &set.name,
        Command::RemoveTable(remove) if remove.number > 0 => of_number(remove.number),
        Command::BeginRestore(_) => return (!restoring(state).is_empty()).then(busy),
        _ => return None,
    };
    restoring(state).contains(name).then(busy)
}

fn busy() -> MetaOutcome {
    of_kind(ErrorKind::Unavailable, "tables of a checkpoint are being restored: try again".into())
}

pub(super) fn apply_begin(state: &mut MetaState, begin: BeginTables) -> MetaOutcome {
    if running(state) == Some(begin.id) {
        return MetaOutcome::default();
    }
    if let Err(refused) = check(state, &begin) {
        return *refused;
    }
    if begin.id == 0 {
        return refused("a table restore needs an id");
    }
    super::splits::cancel(state, |_| true);
    if let Some(whole) = begin.whole {
        namespace_restore::begin(state, NamespaceRestore { id: begin.id, ..whole });
    }
    for definition in begin.tables {
        state.tables.push(MetaTable {
            number: state.next_table,
            ordered: begin.ordered.contains(&definition.name),
            definition: Some(definition),
            restoring: begin.id,
            ..MetaTable::default()
        });
        state.next_table += 1;
    }
    MetaOutcome::default()
}

/// Why these tables may not be restored now, if they may not: what `BeginTables` would be answered.
pub fn check(state: &MetaState, begin: &BeginTables) -> Result<(), Box<MetaOutcome>> {
    let tables = &begin.tables;
    let no = |outcome: MetaOutcome| Err(Box::new(outcome));
    let version = state.cluster_version;
    if version < CLUSTER_VERSION_RESTORES {
        return no(refused(format!(
            "restoring needs cluster version {CLUSTER_VERSION_RESTORES}, the cluster is of version {version}"
        )));
    }
    if state.restore.is_some() || running(state).is_some() {
        return no(of_kind(ErrorKind::Unavailable, "another restore is in progress: one at a time".into()));
    }
    let whole = begin.whole.as_ref().and_then(|whole| namespace_restore::check(state, tables, whole));
    if let Some(refused) = whole.or_else(|| namespaces::check_more_tables(state, tables)) {
        return no(refused);
    }
    // From this version on, a table that is being replaced does not count twice.
    let is_replacing = |table: &&v1::TableDefinition| {
        version >= CLUSTER_VERSION_SAFE_BACKUPS && find_table(state, &table.name).is_some()
    };
    let added = tables.len() - tables.iter().filter(is_replacing).count();
    if (tables.is_empty() && begin.whole.is_none()) || state.tables.len() + added > TABLES_MAX {
        return no(refused(format!(
            "a restore needs at least one table, and the existing and restored tables together cannot \
             exceed {TABLES_MAX}"
        )));
    }
    if ((u32::MAX - state.next_table) as usize) < tables.len() {
        return no(refused("cannot create a table: the cluster has run out of table numbers"));
    }
    let mut names = BTreeSet::new();
    for definition in tables {
        if let Err(error) = TableSchema::new(0, definition) {
            return no(refused(error.to_string()));
        }
        if !names.insert(&definition.name) {
            return no(refused(format!("table {:?} is listed twice", definition.name)));
        }
        let is_changing = |table: &MetaTable| !table.active || table.told_version < table.definition_version;
        if find_table(state, &definition.name).is_some_and(is_changing) {
            let what = format!("table {:?} is still being made or changed: try again", definition.name);
            return no(of_kind(ErrorKind::Unavailable, what));
        }
    }
    Ok(())
}

pub(super) fn apply_finish(state: &mut MetaState, finish: &FinishTables) -> MetaOutcome {
    let is_alone =
        state.namespace_restore.is_none() && state.cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS;
    namespace_restore::finish(state, finish.id);
    let is_ours = |table: &MetaTable| finish.id > 0 && table.restoring == finish.id;
    let names: BTreeSet<String> =
        state.tables.iter().filter(|table| is_ours(table)).map(|table| name_of(table).to_owned()).collect();
    if names.is_empty() {
        return MetaOutcome::default();
    }
    for table in state.tables.iter_mut() {
        if is_ours(table) {
            table.restoring = 0;
            table.active = true;
            table.restored = state.cluster_version >= CLUSTER_VERSION_WHOLE_JOBS;
            table.is_restored_alone = is_alone;
            table.definition_version = RESTORED_VERSION;
            table.told_version = RESTORED_VERSION;
        } else if names.contains(name_of(table)) {
            // Its shards are told by the agent.
            table.dropped = true;
            table.active = false;
        }
    }
    state.version += 1;
    MetaOutcome::default()
}

pub(super) fn apply_abort(state: &mut MetaState, abort: &AbortTables) -> MetaOutcome {
    state.namespace_restore.take_if(|restore| restore.id == abort.id);
    for table in state.tables.iter_mut() {
        if abort.id > 0 && table.restoring == abort.id {
            table.restoring = 0;
            table.dropped = true;
        }
    }
    MetaOutcome::default()
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::TableDefinition;
    use evershard_proto::v1::{
        ActivateTable, BeginRestore, CreateTable, MetaCommand, RaiseClusterVersion, RemoveTable,
    };

    use super::*;
    use crate::state::{apply, find_table};

    fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
        apply(state, MetaCommand { command: Some(command) })
    }

    fn definition(name: &str) -> TableDefinition {
        TableDefinition { name: name.into(), dim: 2, ..Default::default() }
    }

    /// A cluster with the tables "a" (1) and "b" (2).
    fn cluster() -> MetaState {
        let mut state = MetaState { next_table: 1, ..Default::default() };
        run(&mut state, Command::RaiseVersion(RaiseClusterVersion { version: CLUSTER_VERSION_RESTORES }));
        for (number, name) in [(1, "a"), (2, "b")] {
            run(&mut state, Command::CreateTable(CreateTable { definition: Some(definition(name)) }));
            run(&mut state, Command::ActivateTable(ActivateTable { number, ..Default::default() }));
        }
        state
    }

    fn begin(id: u64, names: &[&str]) -> Command {
        let tables = names.iter().map(|name| definition(name)).collect();
        Command::BeginTables(BeginTables { whole: None, id, tables, ordered: Vec::new() })
    }

    fn numbers(state: &MetaState) -> Vec<Option<u32>> {
        ["a", "b", "c"].map(|name| find_table(state, name).map(|table| table.number)).to_vec()
    }

    #[test]
    fn restored_tables_take_their_names_at_once() {
        let mut state = cluster();
        assert_eq!(run(&mut state, begin(7, &["a", "c"])), MetaOutcome::default());
        assert_eq!(run(&mut state, begin(7, &["a", "c"])), MetaOutcome::default(), "asked again");
        assert_eq!(numbers(&state), [Some(1), Some(2), None], "nobody sees them");
        assert_eq!(run(&mut state, Command::FinishTables(FinishTables { id: 8 })), MetaOutcome::default());
        assert_eq!(numbers(&state), [Some(1), Some(2), None], "another restore's end");
        run(&mut state, Command::FinishTables(FinishTables { id: 7 }));
        assert_eq!(numbers(&state), [Some(3), Some(2), Some(4)]);
        assert!(state.tables[0].dropped && !state.tables[0].active, "the shards are to be told");
        let after = state.clone();
        run(&mut state, Command::FinishTables(FinishTables { id: 7 }));
        run(&mut state, Command::AbortTables(AbortTables { id: 7 }));
        assert_eq!(state, after, "it is over");
    }

    #[test]
    fn what_is_given_up_is_dropped_and_nothing_else() {
        let mut state = cluster();
        run(&mut state, begin(7, &["a"]));
        run(&mut state, Command::AbortTables(AbortTables { id: 7 }));
        assert_eq!(numbers(&state), [Some(1), Some(2), None]);
        assert!(state.tables[2].dropped);
        run(&mut state, Command::FinishTables(FinishTables { id: 7 }));
        assert_eq!(numbers(&state), [Some(1), Some(2), None], "it comes too late");
        assert_eq!(run(&mut state, begin(9, &["a"])), MetaOutcome::default());
        assert_eq!(state.tables[3].number, 4, "numbers do not come back");
    }

    #[test]
    fn whoever_would_change_its_tables_waits() {
        let mut state = cluster();
        run(&mut state, begin(7, &["a"]));
        let unavailable = ErrorKind::Unavailable as u32;
        let create = |name| Command::CreateTable(CreateTable { definition: Some(definition(name)) });
        let remove = |number| Command::RemoveTable(RemoveTable { name: String::new(), number });
        for command in
            [create("a"), remove(1), begin(8, &["b"]), Command::BeginRestore(BeginRestore::default())]
        {
            let outcome = run(&mut state, command.clone());
            assert_eq!(outcome.kind, unavailable, "{command:?}: {outcome:?}");
        }
        assert_eq!(run(&mut state, create("d")).error, "");
        assert_eq!(run(&mut state, remove(2)).error, "");
        assert_eq!(run(&mut state, begin(8, &["a", "a"])).kind, unavailable);
        run(&mut state, Command::FinishTables(FinishTables { id: 7 }));
        assert!(run(&mut state, begin(8, &["e", "e"])).error.contains("twice"));
    }
}
