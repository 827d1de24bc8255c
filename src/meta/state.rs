//! The meta group's state and what a meta command does to it: nodes, tables, the shard map, sessions. (Jobs: `jobs.rs`,
//! `steps.rs`.)
//!
//! Pure: no I/O, no clock, no randomness. Every number that is handed out (replica, table, session) comes from a counter
//! here and is never used again.
//!
//! Invariants:
//! - a group's placement names at most one replacement per lost replica;
//! - a table's number outlives its name: a dropped table's number never comes back;
//! - a table's definition changes in its hyper-parameters and rules only, and under a growing version (`redefine.rs`);
//! - `version` grows with every change that a routing table shows.

use evershard_model::TableSchema;
use evershard_proto::limits::TABLES_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, GroupPlacement, MetaCommand, MetaOutcome, MetaState, MetaTable, ReplicaPlacement,
};

pub use super::placement::{begins_empty, plan_cluster, renumber_groups};
use super::{
    after_loss, attempts, cluster_version, decisions, jobs, moves, namespaces, redefine, restore, steps,
    streams, table_restore,
};

/// The shard number that stands for the meta group in a placement.
pub const META_SHARD: u32 = u32::MAX;
/// The meta group's number.
pub const META_GROUP: u64 = 0;

/// Applies one command. Total: what cannot be done is an outcome with an error, the same on every replica.
pub fn apply(state: &mut MetaState, command: MetaCommand) -> MetaOutcome {
    let Some(command) = command.command else {
        return refused("a meta command of a newer version");
    };
    if let Some(waits) =
        restore::keeps_waiting(state, &command).or_else(|| table_restore::keeps_waiting(state, &command))
    {
        return waits;
    }
    let outcome = match command {
        Command::Attempted(attempted) => match attempts::admit(state, *attempted) {
            Ok(None) => MetaOutcome::default(),
            Ok(command) => apply(state, MetaCommand { command }),
            Err(refusal) => *refusal,
        },
        Command::Identified(identified) => super::identity::apply_identified(state, *identified),
        Command::AdoptClone(clone) => super::identity::apply_clone(state, clone),
        Command::ForkArchive(fork) => super::identity::apply_fork(state, fork),
        Command::SetClusterSchedule(new) => super::cluster_schedule::apply_set(state, Some(new), None),
        Command::SetClusterRetention(new) => {
            super::cluster_schedule::apply_set(state, new.checkpoints, new.retention)
        }
        Command::SetArchiveForSchedules(is_on) => {
            state.is_archive_for_schedules = is_on;
            MetaOutcome::default()
        }
        Command::ProposeTextKey(key) => super::text_key::apply_propose(state, key),
        Command::MarkWrites(mark) => super::write_marks::apply(state, &mark),
        Command::RecordForgetting(record) => super::forgettings::apply_record(state, record),
        Command::FinishForgetting(record) => super::forgettings::apply_finish(state, &record),
        Command::RecordLine(line) => super::lines::apply_record(state, line),
        Command::KeepRecovery(new) => super::recoveries::apply_keep(state, new),
        Command::RecordRecoveryPoint(recorded) => super::recoveries::apply_point(state, recorded),
        Command::ForgetRecovery(number) => super::recoveries::apply_forget(state, number),
        Command::SwapRun(swap) => super::discarded::apply_swap(state, &swap),
        Command::RemoveDiscardedRun(job) => super::discarded::apply_remove(state, job),
        Command::ReplaceTables(plan) => super::replacements::apply_plan(state, plan),
        Command::GuardTables(guard) => super::guards::apply_guard(state, guard),
        Command::AttendLaunch(attend) => super::launches::apply_attend(state, attend),
        Command::ExpireHosts(expire) => super::launches::apply_expire(state, &expire),
        Command::RecordTarget(url) => super::targets::apply_record(state, url),
        Command::RecordHistory(record) => super::progress::apply_history(state, record),
        Command::StoreMirror(store) => super::local_state::apply_mirror(state, store),
        Command::RecordSchedule(record) => super::schedule_progress::apply_record(state, record),
        Command::Part(part) => super::staging::apply_part(state, part),
        Command::Placement(change) => moves::apply(state, change),
        Command::SetQuota(quota) => namespaces::apply_set_quota(state, quota),
        Command::Init(init) => apply_init(state, init),
        Command::RegisterNode(register) => apply_register(state, register),
        Command::CreateTable(create) => apply_create_table(state, without_tensor(create)),
        Command::CreateTensor(create) => apply_create_table(state, create),
        Command::ActivateTable(activate) => apply_activate_table(state, &activate),
        Command::RemoveTable(remove) => apply_remove_table(state, &remove),
        Command::SetOptimizer(set) => redefine::apply_optimizer(state, set),
        Command::SetRules(set) => redefine::apply_rules(state, &set),
        Command::RaiseVersion(raise) => cluster_version::apply_raise(state, &raise),
        Command::RaiseAfterLoss(raise) => after_loss::apply(state, &raise),
        Command::OpenSession(open) => super::sessions::apply_open(state, open),
        Command::ExpireSessions(expire) => {
            state.sessions.retain(|s| !expire.sessions.contains(&s.session));
            MetaOutcome::default()
        }
        Command::MarkReplicaCreated(mark) => apply_mark_created(state, &mark),
        Command::ReplaceReplica(replace) => apply_replace(state, &replace),
        Command::FinishReplacement(finish) => apply_finish_replacement(state, &finish),
        Command::CreateJob(create) => jobs::apply_create(state, create),
        Command::ResizeJob(resize) => super::resize::apply(state, resize),
        Command::ReplaceLease(create) => super::lease::apply(state, create),
        Command::LeasePartition(request) => super::partitions::apply_lease(state, &request),
        Command::SyncStream(request) => streams::apply_sync(state, &request),
        Command::SeekStream(seek) => streams::apply_seek(state, &seek),
        Command::SetLocalState(set) => super::local_state::apply_set(state, set),
        Command::JoinJob(join) => jobs::apply_join(state, join),
        Command::Tick(tick) => jobs::apply_tick(state, tick),
        Command::EndWorker(end) => jobs::apply_end_worker(state, &end),
        Command::RemoveJob(remove) => jobs::apply_remove(state, &remove),
        Command::Arrive(arrive) => steps::apply_arrive(state, arrive),
        Command::ArriveAll(all) => steps::apply_arrivals(state, all.arrivals),
        Command::StepDone(done) => steps::apply_step_done(state, &done),
        Command::ClaimBallot(job) => decisions::apply_claim(state, job),
        Command::DecideStep(decide) => decisions::apply_decide(state, decide),
        Command::BeginRestore(begin) => restore::apply_begin(state, begin),
        Command::CommitRestore(commit) => restore::apply_commit(state, &commit),
        Command::AbortRestore(abort) => restore::apply_abort(state, &abort),
        Command::FinishRestore(finish) => restore::apply_finish(state, &finish),
        Command::BeginTables(begin) => table_restore::apply_begin(state, begin),
        Command::FinishTables(finish) => table_restore::apply_finish(state, &finish),
        Command::AbortTables(abort) => table_restore::apply_abort(state, &abort),
    };
    moves::remove_drained(state);
    super::replacements::settle(state);
    outcome
}

pub(super) fn refused(error: impl Into<String>) -> MetaOutcome {
    MetaOutcome { error: error.into(), ..MetaOutcome::default() }
}

pub(super) fn conflict(error: impl Into<String>) -> MetaOutcome {
    MetaOutcome { conflict: true, ..refused(error) }
}

fn apply_init(state: &mut MetaState, init: v1::InitMeta) -> MetaOutcome {
    if !state.cluster_id.is_empty() {
        if state.cluster_id == init.cluster_id {
            return MetaOutcome::default();
        }
        return conflict(format!("the cluster exists already: {}", state.cluster_id));
    }
    let replicas = init.groups.iter().flat_map(|g| &g.replicas);
    state.next_replica = replicas.map(|r| r.replica).max().unwrap_or(0).saturating_add(1);
    state.next_group = init.groups.iter().map(|g| g.group).max().unwrap_or(0).saturating_add(1);
    state.next_session = 1;
    state.next_table = 1;
    state.cluster_id = init.cluster_id;
    state.nodes = init.nodes;
    state.groups = init.groups.into();
    state.replicas = init.replicas;
    state.version += 1;
    MetaOutcome::default()
}

fn apply_register(state: &mut MetaState, register: v1::RegisterNode) -> MetaOutcome {
    let Some(node) = register.node else { return refused("register without a node") };
    state.removed_nodes.retain(|removed| *removed != node.id);
    match state.nodes.iter_mut().find(|n| n.id == node.id) {
        Some(known) if *known == node => return MetaOutcome::default(),
        Some(known) => *known = node,
        None => state.nodes.push(node),
    }
    state.version += 1;
    MetaOutcome::default()
}

/// As builds see the command that know no tensors: all must make the same of it.
fn without_tensor(mut create: v1::CreateTable) -> v1::CreateTable {
    if let Some(definition) = &mut create.definition {
        definition.tensor = None;
    }
    create
}

pub fn apply_create_table(state: &mut MetaState, create: v1::CreateTable) -> MetaOutcome {
    let Some(definition) = create.definition else { return refused("create_table without a definition") };
    if let Err(error) = TableSchema::new(0, &definition) {
        return refused(error.to_string());
    }
    if let Some(known) = find_table(state, &definition.name) {
        let known_definition = known.definition.clone().unwrap_or_default();
        let definition = v1::TableDefinition { id_type: known_definition.id_type, ..definition };
        if known_definition != definition {
            let differing = evershard_model::differences(&known_definition, &definition);
            let name = evershard_proto::namespace::split(&definition.name).1;
            let rules = |table: &v1::TableDefinition| (table.admission, table.eviction);
            let how = if known.definition_version == 0 {
                ""
            } else if known_definition.optimizer != definition.optimizer {
                " (its optimizer was changed since, by set_optimizer or by a restore)"
            } else if rules(&known_definition) != rules(&definition) {
                " (set_rules may have changed its rules since)"
            } else {
                ""
            };
            return conflict(format!("table {name:?} exists with another definition: {differing}{how}"));
        }
        return MetaOutcome { table: Some(description(known)), ..MetaOutcome::default() };
    }
    if let Some(refused) = cluster_version::check_definition(state, &definition) {
        return refused;
    }
    if state.tables.len() >= TABLES_MAX {
        return refused(format!("the cluster has {TABLES_MAX} tables already"));
    }
    if let Some(refused) = namespaces::check_more_tables(state, std::slice::from_ref(&definition)) {
        return refused;
    }
    let Some(next_table) = state.next_table.checked_add(1) else {
        return refused("cannot create a table: the cluster has run out of table numbers");
    };
    let ordered = cluster_version::orders(state, &definition);
    let table =
        MetaTable { number: state.next_table, definition: Some(definition), ordered, ..MetaTable::default() };
    state.next_table = next_table;
    state.version += 1;
    let described = description(&table);
    state.tables.push(table);
    MetaOutcome { table: Some(described), ..MetaOutcome::default() }
}

/// A table that takes pushes or is about to, by name. One that a restore is filling has no name yet.
#[must_use]
pub fn find_table<'a>(state: &'a MetaState, name: &str) -> Option<&'a MetaTable> {
    let named = |table: &&MetaTable| table.definition.as_ref().is_some_and(|d| d.name == name);
    state.tables.iter().filter(|table| !table.dropped && table.restoring == 0).find(named)
}

/// What clients see of a table.
#[must_use]
pub fn description(table: &MetaTable) -> v1::TableDescription {
    v1::TableDescription {
        number: table.number,
        definition: table.definition.clone(),
        definition_version: table.definition_version,
        loading: table.restoring > 0,
        origin: table.origin,
    }
}

fn apply_activate_table(state: &mut MetaState, activate: &v1::ActivateTable) -> MetaOutcome {
    let Some(at) = state.tables.iter().position(|t| t.number == activate.number) else {
        return MetaOutcome::default();
    };
    // The teller may be late: of a table that was dropped meanwhile, the shards are still to be told.
    if state.tables[at].dropped != activate.dropped {
        return MetaOutcome::default();
    }
    if activate.dropped {
        state.tables.remove(at);
    } else {
        let table = &mut state.tables[at];
        table.active = true;
        table.told_version = table.told_version.max(activate.definition_version);
    }
    state.version += 1;
    MetaOutcome::default()
}

fn apply_remove_table(state: &mut MetaState, remove: &v1::RemoveTable) -> MetaOutcome {
    let name = &remove.name;
    if remove.number == 0 {
        return match find_table(state, name) {
            Some(table) => MetaOutcome { table: Some(description(table)), ..MetaOutcome::default() },
            None => refused(format!("there is no table {name:?}")),
        };
    }
    // Gone already: an earlier try was applied after all.
    let Some(table) = state.tables.find_mut(|t| t.number == remove.number) else {
        return MetaOutcome::default();
    };
    let changed = !table.dropped;
    table.dropped = true;
    table.active = false;
    let described = description(table);
    state.version += u64::from(changed);
    MetaOutcome { table: Some(described), ..MetaOutcome::default() }
}

/// The shards' groups that serve.
pub fn serving(state: &MetaState) -> impl Iterator<Item = &GroupPlacement> {
    let serves =
        |group: &&GroupPlacement| group.shard != META_SHARD && group.standing() == v1::GroupStanding::Serving;
    state.groups.iter().filter(serves)
}

/// Whether a group was there once and is no more, and its replicas go. A state from before the group was thought of says no such
/// thing, nor does one that lost the entry which made it.
#[must_use]
pub fn is_gone(state: &MetaState, group: u64) -> bool {
    group != META_GROUP
        && group < state.next_group
        && find_group(state, group).is_none()
        && !after_loss::may_be_there(state, group)
}

/// A group's placement.
#[must_use]
pub fn find_group(state: &MetaState, group: u64) -> Option<&GroupPlacement> {
    state.groups.numbered(group)
}

/// What messages call a group.
#[must_use]
pub fn group_name(group: &GroupPlacement) -> String {
    if group.group == META_GROUP { "the meta group".into() } else { format!("shard {}", group.shard) }
}

/// Whether `replica` had a place in `group` once and has none any more. A state from before the replica was thought of says
/// no such thing: a new replica of the meta group sees every state of the past while it catches up, and would end itself.
#[must_use]
pub fn gave_away(state: &MetaState, group: u64, replica: u64) -> bool {
    let is_placed = |group: &GroupPlacement| group.replicas.iter().any(|r| r.replica == replica);
    replica < state.next_replica && find_group(state, group).is_some_and(|group| !is_placed(group))
}

pub(super) fn find_group_mut(state: &mut MetaState, group: u64) -> Option<&mut GroupPlacement> {
    state.groups.numbered_mut(group)
}

fn apply_mark_created(state: &mut MetaState, mark: &v1::MarkReplicaCreated) -> MetaOutcome {
    let Some(group) = find_group_mut(state, mark.group) else {
        return refused(format!("unknown group {}", mark.group));
    };
    match group.replicas.iter_mut().find(|r| r.replica == mark.replica) {
        // Made twice: the second one is empty, and may have forgotten a vote of the first.
        Some(replica) if replica.created && replica.making != mark.making => refused(format!(
            "replica {} of group {} was already created in another data directory",
            mark.replica, mark.group
        )),
        Some(replica) => {
            replica.created = true;
            replica.making = mark.making;
            MetaOutcome::default()
        }
        None => refused(format!("group {} has no replica {}", mark.group, mark.replica)),
    }
}

fn apply_replace(state: &mut MetaState, replace: &v1::ReplaceReplica) -> MetaOutcome {
    let next = state.next_replica;
    let Some(group) = find_group_mut(state, replace.group) else {
        return refused(format!("unknown group {}", replace.group));
    };
    if let Some(known) = group.replicas.iter().find(|r| r.replaces == replace.old) {
        return MetaOutcome { replica: known.replica, ..MetaOutcome::default() };
    }
    let Some(old) = group.replicas.iter().find(|r| r.replica == replace.old).cloned() else {
        return refused(format!("group {} has no replica {}", replace.group, replace.old));
    };
    // A replacement that was lost in its turn leaves its place to the new one: a group has one replacement per place.
    let replaces = if old.replaces == 0 { old.replica } else { old.replaces };
    group.replicas.retain(|r| r.replaces != replaces);
    group.replicas.push(ReplicaPlacement {
        replica: next,
        node: old.node,
        replaces,
        ..ReplicaPlacement::default()
    });
    state.next_replica += 1;
    state.version += 1;
    MetaOutcome { replica: next, ..MetaOutcome::default() }
}

fn apply_finish_replacement(state: &mut MetaState, finish: &v1::FinishReplacement) -> MetaOutcome {
    let Some(group) = find_group_mut(state, finish.group) else {
        return refused(format!("unknown group {}", finish.group));
    };
    // Whoever proposed this saw `new` vote; when `new` was lost since, its successor does not vote yet.
    let is_successor = |r: &ReplicaPlacement| r.replica == finish.new && r.replaces == finish.old;
    if let Some(at) = group.replicas.iter().position(is_successor) {
        (group.replicas[at].replaces, group.replicas[at].moving) = (0, None);
    } else if finish.new != 0 || !group.replicas.iter().any(|r| r.replica == finish.old && r.leaving) {
        return MetaOutcome::default();
    }
    group.replicas.retain(|r| r.replica != finish.old);
    state.version += 1;
    MetaOutcome::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(n: u64) -> Vec<v1::NodeAddress> {
        (1..=n).map(|id| v1::NodeAddress { id, address: format!("http://node{id}:1") }).collect()
    }

    fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
        apply(state, MetaCommand { command: Some(command) })
    }

    fn cluster(node_count: u64, shards: u32, replicas: u32) -> MetaState {
        let mut state = MetaState::default();
        let init = plan_cluster("c".into(), nodes(node_count), shards, replicas);
        assert_eq!(run(&mut state, Command::Init(init)).error, "");
        state
    }

    fn definition(name: &str, dim: u32) -> v1::TableDefinition {
        v1::TableDefinition { name: name.into(), dim, ..Default::default() }
    }

    #[test]
    fn create_table_is_idempotent_and_conflicts_are_said() {
        let mut state = cluster(3, 2, 3);
        let create = |d: v1::TableDefinition| Command::CreateTable(v1::CreateTable { definition: Some(d) });
        let first = run(&mut state, create(definition("a", 4)));
        let again = run(&mut state, create(definition("a", 4)));
        assert_eq!(first.table, again.table);
        let other = run(&mut state, create(definition("a", 8)));
        assert!(other.conflict && other.error.contains("another definition"));
        assert!(!run(&mut state, create(definition("", 8))).error.is_empty(), "a table needs a name");
        assert!(!run(&mut state, create(definition("b", 0))).error.is_empty(), "a row needs a width");
    }

    #[test]
    fn a_dropped_tables_number_never_comes_back() {
        let mut state = cluster(3, 2, 3);
        let create = Command::CreateTable(v1::CreateTable { definition: Some(definition("a", 4)) });
        let first = run(&mut state, create.clone()).table.expect("created").number;
        run(&mut state, Command::ActivateTable(v1::ActivateTable { number: first, ..Default::default() }));
        let remove = |number| Command::RemoveTable(v1::RemoveTable { name: "a".into(), number });
        assert_eq!(run(&mut state, remove(0)).table.expect("named").number, first);
        assert!(state.tables[0].active, "asking drops nothing");
        assert_eq!(run(&mut state, remove(first)).error, "");
        let second = run(&mut state, create).table.expect("created").number;
        assert_ne!(first, second);
        // A try that is made again drops the same table, and not the one that has its name now.
        assert_eq!(run(&mut state, remove(first)).error, "");
        assert!(!find_table(&state, "a").expect("the second").dropped);
        // Whoever told the shards of its creation is late: that it is dropped is still to be told.
        run(&mut state, Command::ActivateTable(v1::ActivateTable { number: first, ..Default::default() }));
        assert!(state.tables.iter().any(|t| t.number == first && t.dropped));
        run(
            &mut state,
            Command::ActivateTable(v1::ActivateTable { number: first, dropped: true, definition_version: 0 }),
        );
        assert!(state.tables.iter().all(|t| t.number == second));
        assert_eq!(run(&mut state, remove(first)).error, "", "gone is as good as dropped");
    }

    #[test]
    fn a_session_retried_with_its_nonce_is_the_same_session() {
        let mut state = cluster(3, 2, 3);
        let open = |nonce: &'static [u8]| {
            Command::OpenSession(v1::OpenMetaSession {
                namespace: String::new(),
                nonce: nonce.into(),
                worker: None,
                follows_splits: true,
                is_late: false,
            })
        };
        let first = run(&mut state, open(b"x")).session;
        assert_eq!(run(&mut state, open(b"x")).session, first);
        assert_eq!(run(&mut state, open(b"y")).session, first + 1);
    }

    #[test]
    fn a_lost_replica_is_replaced_under_a_new_id_once() {
        let mut state = cluster(3, 2, 3);
        let old = state.groups[1].replicas[0].replica;
        let replace = Command::ReplaceReplica(v1::ReplaceReplica { group: 1, old });
        let new = run(&mut state, replace.clone()).replica;
        assert_eq!(run(&mut state, replace).replica, new);
        assert!(new > old);
        run(&mut state, Command::FinishReplacement(v1::FinishReplacement { group: 1, old, new }));
        let group = find_group(&state, 1).expect("group 1");
        assert_eq!(group.replicas.len(), 3);
        assert!(group.replicas.iter().all(|r| r.replica != old && r.replaces == 0));
    }

    #[test]
    fn a_place_is_given_away_only_after_it_was_given() {
        let mut state = cluster(3, 2, 3);
        let old = state.groups[0].replicas[0].replica;
        let new = state.next_replica;
        assert!(!gave_away(&state, 0, new), "nobody has thought of it yet");
        run(&mut state, Command::ReplaceReplica(v1::ReplaceReplica { group: 0, old }));
        assert!(!gave_away(&state, 0, new) && !gave_away(&state, 0, old));
        run(&mut state, Command::FinishReplacement(v1::FinishReplacement { group: 0, old, new }));
        assert!(gave_away(&state, 0, old) && !gave_away(&state, 0, new));
        assert!(!gave_away(&state, 99, old), "a group that this state does not know");
    }

    #[test]
    fn a_replacement_that_is_lost_too_leaves_its_place_to_the_next() {
        let mut state = cluster(3, 2, 3);
        let old = state.groups[1].replicas[0].replica;
        let replace = |old| Command::ReplaceReplica(v1::ReplaceReplica { group: 1, old });
        let lost = run(&mut state, replace(old)).replica;
        let new = run(&mut state, replace(lost)).replica;
        let replicas = &find_group(&state, 1).expect("group 1").replicas;
        assert!(replicas.iter().all(|r| r.replica != lost));
        assert!(replicas.iter().any(|r| r.replica == new && r.replaces == old));
        // Whoever saw `lost` vote proposes this too late: `new` does not vote yet, and is still to be added.
        run(&mut state, Command::FinishReplacement(v1::FinishReplacement { group: 1, old, new: lost }));
        let replicas = &find_group(&state, 1).expect("group 1").replicas;
        assert!(replicas.iter().any(|r| r.replica == new && r.replaces == old));
    }

    #[test]
    fn an_id_is_made_once() {
        let mut state = cluster(3, 2, 3);
        let replica = state.groups[1].replicas[0].replica;
        let mark = |making| Command::MarkReplicaCreated(v1::MarkReplicaCreated { group: 1, replica, making });
        assert_eq!(run(&mut state, mark(5)).error, "");
        assert_eq!(run(&mut state, mark(5)).error, "", "asked again");
        assert!(run(&mut state, mark(6)).error.contains("already created"), "on another disk");
        assert_eq!(state.groups[1].replicas[0].making, 5);
    }
}
