//! The flip as a pure function: what it replaces, what it refuses, and that what is given up has changed nothing.

use evershard_proto::v1::{
    CreateTable, GroupPlacement, InitMeta, JobDefinition, MetaCommand, NodeAddress, OpenMetaSession,
    TableDefinition, TableDescription, WorkerIdentity,
};

use super::*;
use crate::jobs::live_worker;
use crate::state::{apply, find_group, is_gone, plan_cluster, serving};

fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
    apply(state, MetaCommand { command: Some(command) })
}

fn definition(name: &str) -> TableDefinition {
    TableDefinition { name: name.into(), dim: 4, ..Default::default() }
}

fn job_definition(name: &str) -> JobDefinition {
    JobDefinition { name: name.into(), workers: 2, lease_ms: 5000, ..Default::default() }
}

/// Three nodes, two shards, a table, a job with one live worker that has a session.
fn cluster() -> (MetaState, WorkerIdentity) {
    let mut state = MetaState::default();
    let nodes = (1..=3).map(|id| NodeAddress { id, address: format!("http://n{id}:1") }).collect();
    let init: InitMeta = plan_cluster("c".into(), nodes, 2, 3);
    run(&mut state, Command::Init(init));
    run(&mut state, Command::RaiseVersion(v1::RaiseClusterVersion { version: CLUSTER_VERSION_RESTORES }));
    run(&mut state, Command::CreateTable(CreateTable { definition: Some(definition("items")) }));
    let number = state.tables[0].number;
    run(&mut state, Command::ActivateTable(v1::ActivateTable { number, ..Default::default() }));
    run(&mut state, Command::CreateJob(v1::CreateJob { definition: Some(job_definition("ml")) }));
    let join = v1::JoinMetaJob { job: "ml".into(), rank: 0, nonce: vec![1; 16].into(), ..Default::default() };
    let worker = run(&mut state, Command::JoinJob(join)).worker.expect("joined");
    let open = OpenMetaSession {
        namespace: String::new(),
        nonce: vec![2; 16].into(),
        worker: Some(worker),
        follows_splits: true,
        is_late: false,
    };
    assert_eq!(run(&mut state, Command::OpenSession(open)).error, "");
    (state, worker)
}

fn begin(state: &MetaState) -> BeginRestore {
    let worker = |clock, state: WorkerState| MetaWorker {
        clock,
        state: state.into(),
        cursor: vec![clock as u8].into(),
        ..Default::default()
    };
    let job = MetaJob {
        definition: Some(job_definition("ml")),
        workers: vec![worker(7, WorkerState::Live), worker(8, WorkerState::Done)],
        step: 7,
        ..Default::default()
    };
    let table = TableDescription {
        number: state.tables.first().map_or(5, |table| table.number),
        definition: Some(definition("items")),
        definition_version: 3,
        ..Default::default()
    };
    BeginRestore {
        id: 77,
        name: "day-1".into(),
        shards: 3,
        replicas: 2,
        tables: vec![table],
        jobs: vec![job],
        force: false,
        nodes: vec![1, 3],
        ordered: Vec::new(),
        keeps_replica_count: false,
    }
}

fn groups(state: &MetaState) -> Vec<u64> {
    serving(state).map(|group| group.group).collect()
}

#[test]
fn the_flip_replaces_everything_and_nobody_goes_on() {
    let (mut state, worker) = cluster();
    let before = state.clone();
    let begin = begin(&state);
    assert_eq!(run(&mut state, Command::BeginRestore(begin.clone())), MetaOutcome::default());
    assert_eq!(run(&mut state, Command::BeginRestore(begin.clone())), MetaOutcome::default(), "asked again");
    assert_eq!((groups(&state), state.version), (groups(&before), before.version), "nothing serves yet");
    let built: Vec<&GroupPlacement> =
        state.groups.iter().filter(|group| group.standing() == GroupStanding::Building).collect();
    assert_eq!(built.len(), 3);
    assert!(built.iter().all(|group| group.replicas.len() == 2 && group.group >= before.next_group));
    assert!(built.iter().flat_map(|group| &group.replicas).all(|replica| replica.node != 2));
    assert_eq!((built[0].range_start, built[2].range_end), (0, u64::MAX));

    let other = BeginRestore { id: 78, ..begin };
    assert_eq!(run(&mut state, Command::BeginRestore(other)).kind, ErrorKind::Unavailable as u32);
    let finish = Command::FinishRestore(v1::FinishRestore { id: 77 });
    assert_ne!(run(&mut state, finish.clone()).error, "", "it is not committed");
    let commit = Command::CommitRestore(v1::CommitRestore { id: 77 });
    assert_eq!(run(&mut state, commit.clone()), MetaOutcome::default());
    assert_eq!(state.restore.as_ref().map(|restore| restore.session_floor), Some(before.next_session));
    let open = Command::OpenSession(OpenMetaSession {
        namespace: String::new(),
        nonce: vec![3; 16].into(),
        worker: None,
        follows_splits: true,
        is_late: false,
    });
    assert_eq!(run(&mut state, open.clone()).kind, ErrorKind::Unavailable as u32);
    let abort = Command::AbortRestore(v1::AbortRestore { id: 77 });
    assert!(run(&mut state, abort).conflict, "there is no way back");

    assert_eq!(run(&mut state, finish.clone()), MetaOutcome::default());
    assert_eq!(run(&mut state, finish), MetaOutcome::default(), "asked again");
    assert_eq!(groups(&state).len(), 3);
    assert!(groups(&before).iter().all(|group| is_gone(&state, *group) && !is_gone(&before, *group)));
    assert!(
        groups(&state).iter().all(|group| !is_gone(&before, *group)),
        "an old state knows nothing of them"
    );
    assert!(find_group(&state, 0).is_some() && !is_gone(&state, 0));
    assert!(state.version > before.version && state.sessions.is_empty() && state.restore.is_none());
    assert_eq!((state.replicas, state.tables[0].definition_version, state.tables[0].active), (2, 3, true));
    let job = &state.jobs[0];
    assert_eq!((job.number, job.step, job.workers.len()), (worker.job, 7, 2));
    assert_eq!((job.workers[0].clock, job.workers[0].state()), (7, WorkerState::Absent));
    assert_eq!(job.workers[1].state(), WorkerState::Done, "nobody waits for it");
    let fenced = live_worker(&state, &worker).expect_err("another incarnation");
    assert_eq!(fenced.0, ErrorKind::Fenced);
    let join = v1::JoinMetaJob { job: "ml".into(), rank: 0, nonce: vec![9; 16].into(), ..Default::default() };
    let again = run(&mut state, Command::JoinJob(join)).worker.expect("joined");
    assert!(again.epoch > worker.epoch && again.epoch != state.jobs[0].workers[1].epoch);
    assert_eq!(state.jobs[0].workers[0].cursor, vec![7], "from its cursor");
    assert!(run(&mut state, open).session >= before.next_session);
    assert_ne!(run(&mut state, commit).error, "", "it is over");
}

#[test]
fn a_replica_count_that_is_set_during_a_restore_stays() {
    for (set, expected) in [(None, 2), (Some(1), 1), (Some(3), 3)] {
        let (mut state, _) = cluster();
        run(&mut state, Command::RaiseVersion(v1::RaiseClusterVersion { version: 7 }));
        let begin = begin(&state);
        run(&mut state, Command::BeginRestore(begin));
        if let Some(count) = set {
            let change = v1::placement_command::Change::Replicas(count);
            assert_eq!(crate::moves::make(&mut state, change), Ok(()));
        }
        apply_commit(&mut state, &v1::CommitRestore { id: 77 });
        apply_finish(&mut state, &v1::FinishRestore { id: 77 });
        assert_eq!((state.replicas, state.restore), (expected, None));
    }
}

#[test]
fn a_job_is_taken_back_and_its_schedule_is_not() {
    let schedule =
        |url: &str| v1::CheckpointSchedule { url: url.into(), every_steps: 5, ..Default::default() };
    for (now, then, after) in [
        (Some("file:///new"), None, Some("file:///new")),
        (Some("file:///new"), Some("file:///old"), Some("file:///new")),
        (Some(""), Some("file:///old"), Some("")),
        (None, Some("file:///old"), Some("file:///old")),
    ] {
        let (mut state, _) = cluster();
        let mut begin = begin(&state);
        state.jobs[0].definition.as_mut().expect("defined").checkpoints = now.map(schedule);
        begin.jobs[0].definition.as_mut().expect("defined").checkpoints = then.map(schedule);
        for command in [
            Command::BeginRestore(begin),
            Command::CommitRestore(v1::CommitRestore { id: 77 }),
            Command::FinishRestore(v1::FinishRestore { id: 77 }),
        ] {
            assert_eq!(run(&mut state, command), MetaOutcome::default());
        }
        let definition = state.jobs[0].definition.as_ref().expect("defined");
        assert_eq!((state.jobs[0].step, &definition.checkpoints), (7, &after.map(schedule)));
    }
}

#[test]
fn what_is_given_up_has_changed_nothing() {
    let (mut state, _) = cluster();
    let before = state.clone();
    let begin = begin(&state);
    run(&mut state, Command::BeginRestore(begin.clone()));
    for command in [
        Command::CreateTable(CreateTable { definition: Some(definition("more")) }),
        Command::CreateJob(v1::CreateJob { definition: Some(job_definition("more")) }),
        Command::RemoveJob(v1::RemoveMetaJob { name: "ml".into(), number: 0 }),
        Command::RemoveTable(v1::RemoveTable { name: "items".into(), number: 1 }),
    ] {
        assert_eq!(run(&mut state, command).kind, ErrorKind::Unavailable as u32);
    }
    let abort = |id| Command::AbortRestore(v1::AbortRestore { id });
    run(&mut state, abort(5));
    assert!(state.restore.is_some(), "of another one");
    run(&mut state, abort(77));
    assert!(run(&mut state, Command::CommitRestore(v1::CommitRestore { id: 77 })).conflict);
    assert_eq!(run(&mut state, Command::FinishRestore(v1::FinishRestore { id: 77 })), MetaOutcome::default());
    let first = before.next_group;
    assert!((first..first + 3).all(|group| is_gone(&state, group)));
    // Numbers do not come back.
    state.next_group = before.next_group;
    state.next_replica = before.next_replica;
    assert_eq!(state, before);
}

/// It was restored by itself, or dropped and made again, since the checkpoint.
#[test]
fn a_table_may_have_another_number_by_now() {
    let (mut state, _) = cluster();
    let mut begin = begin(&state);
    begin.tables[0].number += 1;
    assert_eq!(run(&mut state, Command::BeginRestore(begin)).error, "");
}

#[test]
fn nothing_goes_that_the_checkpoint_has_nothing_for() {
    let (state, _) = cluster();
    let refused = |change: &dyn Fn(&mut MetaState, &mut BeginRestore)| {
        let mut state = state.clone();
        let mut begin = begin(&state);
        change(&mut state, &mut begin);
        let before = state.clone();
        let outcome = run(&mut state, Command::BeginRestore(begin));
        assert_eq!(state, before);
        outcome
    };
    assert!(refused(&|_, begin| begin.tables.clear()).conflict);
    let another = refused(&|_, begin| {
        let of_its_number = begin.tables[0].clone();
        begin.tables[0].number += 1;
        begin.tables.push(v1::TableDescription { definition: Some(definition("users")), ..of_its_number });
    });
    assert!(
        another.conflict && another.error.contains("of another cluster"),
        "clients know tables by their numbers"
    );
    assert!(refused(&|_, begin| begin.jobs.clear()).conflict);
    let making = refused(&|state, _| state.tables[0].active = false);
    assert_eq!(making.kind, ErrorKind::Unavailable as u32);
    assert!(refused(&|state, _| state.cluster_version = 3).error.contains("cluster version 4"));
    assert_ne!(refused(&|_, begin| begin.shards = 0).error, "");
    assert_ne!(refused(&|_, begin| begin.shards = SHARDS_MAX + 1).error, "");
    assert_ne!(refused(&|_, begin| begin.nodes = vec![9]).error, "");
    assert_ne!(refused(&|_, begin| begin.nodes.clear()).error, "");
    assert_ne!(refused(&|_, begin| begin.jobs[0].workers.clear()).error, "");
    assert_ne!(refused(&|_, begin| begin.tables.push(begin.tables[0].clone())).error, "");
}
