//! Whatever command gets into the meta group's log, applying it gives an outcome: a panic, or memory that is not there, would end every
//! replica of the group, and again after each restart.
//!
//! Not here: commands that make sense (beside what they do), what does not decode (the node door refuses it, and a replica halts at it).

use evershard_formats::{damaged, frugal};
use evershard_proto::cluster_version::CLUSTER_VERSION_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{self, MetaCommand, MetaState, NodeAddress, TableDefinition, WorkerIdentity};
use proptest::prelude::*;
use prost::Message;

use super::cluster_version::beyond_this_build;
use super::jobs;
use super::state::{apply, plan_cluster, serving};

/// The largest honest answer: groups for all shards that a cluster can have, or as many workers.
const ROOM: usize = 16 << 10;
const FIRST: WorkerIdentity = WorkerIdentity { job: 1, rank: 0, epoch: 1 };
const SECOND: WorkerIdentity = WorkerIdentity { job: 1, rank: 1, epoch: 2 };

fn sgd(lr: f32) -> v1::Optimizer {
    let kind = v1::optimizer::Kind::Sgd(v1::Sgd { lr });
    v1::Optimizer { kind: Some(kind), ..Default::default() }
}

fn table(name: &str) -> TableDefinition {
    TableDefinition { name: name.into(), dim: 4, optimizer: Some(sgd(0.5)), ..Default::default() }
}

fn job() -> v1::JobDefinition {
    let aggregation = v1::Aggregation::Sum.into();
    v1::JobDefinition { name: "ml".into(), workers: 2, lease_ms: 5000, aggregation, ..Default::default() }
}

fn join(rank: u32) -> Command {
    let nonce = vec![rank as u8; 16].into();
    Command::JoinJob(v1::JoinMetaJob {
        job: "ml".into(),
        rank,
        nonce,
        name: "host".into(),
        follows_splits: true,
        seating: None,
    })
}

fn attend(host: u64, action: v1::HostAction) -> Command {
    let request = v1::AttendRequest {
        name: "ml".into(),
        host,
        seats: 2,
        action: action.into(),
        round: u64::from(action != v1::HostAction::Ready),
        ..Default::default()
    };
    Command::AttendLaunch(v1::AttendLaunch { request: Some(request), time_ms: 1, random: 2 })
}

/// What makes a cluster with a table, and a job whose two workers are there.
fn founding() -> Vec<Command> {
    let nodes = (1..=3).map(|id| NodeAddress { id, address: format!("http://n{id}:1") }).collect();
    vec![
        Command::Init(plan_cluster("c".into(), nodes, 2, 3)),
        Command::RaiseVersion(v1::RaiseClusterVersion { version: CLUSTER_VERSION_MAX }),
        Command::CreateTable(v1::CreateTable { definition: Some(table("items")) }),
        Command::ActivateTable(v1::ActivateTable { number: 1, ..Default::default() }),
        Command::CreateJob(v1::CreateJob { definition: Some(job()) }),
        join(0),
        join(1),
    ]
}

/// A restore of everything, with numbers as high as they may come out of a manifest.
fn restore() -> v1::BeginRestore {
    let worker = v1::MetaWorker { clock: u64::MAX, barriers: u64::MAX, ..Default::default() };
    let restored = v1::MetaJob {
        definition: Some(job()),
        workers: vec![worker.clone(), worker],
        step: u64::MAX,
        ..Default::default()
    };
    let items = v1::TableDescription {
        number: u32::MAX,
        definition: Some(table("items")),
        definition_version: u64::MAX,
        ..Default::default()
    };
    v1::BeginRestore {
        id: 7,
        name: "day-1".into(),
        shards: 3,
        replicas: 2,
        tables: vec![items],
        jobs: vec![restored],
        force: false,
        nodes: vec![1, 2, 3],
        ordered: Vec::new(),
        keeps_replica_count: false,
    }
}

/// Every command there is, at least once.
fn commands() -> Vec<Command> {
    let tensor = v1::TensorDefinition { shape: vec![4], ..Default::default() };
    let dense = TableDefinition { kind: v1::TableKind::Dense.into(), tensor: Some(tensor), ..table("w") };
    let set = |name: &str, number| v1::SetTableOptimizer {
        name: name.into(),
        number,
        optimizer: Some(sgd(0.25)),
        expected_version: None,
    };
    let span = Some(v1::Span { steps: 5, tables: vec![Default::default()] });
    let arrive = |worker, step| v1::RecordArrival {
        worker: Some(worker),
        step,
        span: None,
        cursor: "c".into(),
        stuck: true,
        progress: vec![],
    };
    let mut all = founding();
    all.extend([
        Command::RegisterNode(v1::RegisterNode {
            node: Some(NodeAddress { id: 4, address: "http://n4:1".into() }),
        }),
        Command::CreateTable(v1::CreateTable { definition: Some(table("users")) }),
        Command::CreateTensor(v1::CreateTable { definition: Some(dense) }),
        Command::ActivateTable(v1::ActivateTable { number: 2, dropped: true, definition_version: 1 }),
        Command::RemoveTable(v1::RemoveTable { name: "users".into(), number: 2 }),
        Command::SetOptimizer(set("items", 0)),
        Command::SetOptimizer(set("items", 1)),
        Command::OpenSession(v1::OpenMetaSession {
            namespace: String::new(),
            nonce: vec![9; 16].into(),
            worker: Some(FIRST),
            follows_splits: true,
            is_late: false,
        }),
        Command::ExpireSessions(v1::ExpireSessions { sessions: vec![1, 2] }),
        Command::MarkReplicaCreated(v1::MarkReplicaCreated { group: 1, replica: 4, making: 5 }),
        Command::ReplaceReplica(v1::ReplaceReplica { group: 1, old: 4 }),
        Command::FinishReplacement(v1::FinishReplacement { group: 1, old: 4, new: 10 }),
        Command::RaiseAfterLoss(v1::RaiseClusterVersion { version: CLUSTER_VERSION_MAX }),
        join(2),
        Command::Tick(v1::RecordTick {
            worker: Some(SECOND),
            clock: 0,
            barriers: 1,
            cursor: "c".into(),
            progress: vec![],
        }),
        Command::EndWorker(v1::EndWorker { worker: Some(SECOND), left: false }),
        Command::RemoveJob(v1::RemoveMetaJob { name: "ml".into(), number: 0 }),
        Command::Arrive(arrive(FIRST, 0)),
        Command::Arrive(arrive(SECOND, 0)),
        Command::LeasePartition(v1::LeasePartitionRequest {
            worker: Some(SECOND),
            pass: Some(v1::DataPass { number: 1, partitions: 2, fingerprint: 3 }),
            held: vec![1],
            clock: 0,
        }),
        Command::StepDone(v1::RecordStepDone { job: 1, step: 0, ballot: 0 }),
        Command::SetLocalState(v1::SetLocalStateRequest {
            after_fencing: false,
            worker: Some(FIRST),
            state: Some(v1::LocalState {
                shared: true,
                version: 1,
                clocks: vec![0],
                table: "evershard.state.ml".into(),
                ..Default::default()
            }),
        }),
        Command::SyncStream(v1::SyncStreamRequest {
            worker: Some(FIRST),
            seen: vec![v1::SourcePartition { name: "0".into(), first: 1, end: 2, unavailable: false }],
            gone: vec![0],
            ..Default::default()
        }),
        Command::SeekStream(v1::SeekStreamRequest { job: "ml".into(), partition: "0".into(), offset: 3 }),
        Command::Part(v1::CommandPart { id: 3, index: 0, count: 1, bytes: vec![0x92, 0x02, 0x00].into() }),
        Command::SetRules(v1::SetRulesRequest {
            name: "items".into(),
            eviction: Some(v1::Eviction { min_l2: 1.0, ..Default::default() }),
            ..Default::default()
        }),
        attend(1, v1::HostAction::Ready),
        attend(2, v1::HostAction::Ready),
        attend(1, v1::HostAction::Finished),
        attend(2, v1::HostAction::Fail),
        Command::ExpireHosts(v1::ExpireHosts { launch: 1, hosts: vec![1], time_ms: 1 }),
        Command::ClaimBallot(1),
        Command::DecideStep(v1::DecideStep {
            decision: Some(v1::StepDecision {
                job: 1,
                step: 0,
                ballot: 1,
                sums: vec![Default::default()],
                span: None,
            }),
            contributors: vec![v1::StepContributor { rank: 0, epoch: 1 }],
            arrivals: vec![arrive(FIRST, 0)],
        }),
        Command::DecideStep(v1::DecideStep {
            decision: Some(v1::StepDecision {
                job: 1,
                step: 0,
                ballot: 1,
                sums: Vec::new(),
                span: span.clone(),
            }),
            contributors: vec![v1::StepContributor { rank: 0, epoch: 1 }],
            arrivals: vec![v1::RecordArrival { span, ..arrive(FIRST, 0) }],
        }),
        Command::StepDone(v1::RecordStepDone { job: 1, step: 0, ballot: 1 }),
        Command::BeginRestore(restore()),
        Command::CommitRestore(v1::CommitRestore { id: 7 }),
        Command::FinishRestore(v1::FinishRestore { id: 7 }),
        Command::AbortRestore(v1::AbortRestore { id: 7 }),
        Command::BeginTables(v1::BeginTables {
            whole: None,
            id: 8,
            tables: vec![table("items"), table("more")],
            ordered: vec!["more".into()],
        }),
        Command::FinishTables(v1::FinishTables { id: 8 }),
        Command::AbortTables(v1::AbortTables { id: 8 }),
        Command::Attempted(Box::new(v1::AttemptedCommand {
            attempt: Some(v1::CallAttempt { call: 1, number: 1 }),
            command: Some(Box::new(MetaCommand {
                command: Some(Command::SetQuota(v1::Quota { namespace: "ads".into(), ..Default::default() })),
            })),
        })),
        Command::SetQuota(v1::Quota { namespace: "ads".into(), bytes: 1, tables: 1, jobs: 1 }),
        Command::BeginTables(v1::BeginTables {
            id: 9,
            tables: vec![table(" ads/items")],
            ordered: Vec::new(),
            whole: Some(v1::NamespaceRestore {
                id: 9,
                namespace: "ads".into(),
                jobs: Vec::new(),
                ..Default::default()
            }),
        }),
        Command::FinishTables(v1::FinishTables { id: 9 }),
        Command::StoreMirror(v1::StoreMirror { job: 1, table: 1, ..Default::default() }),
        Command::RecordHistory(v1::RecordHistory { job: 1, history: "history".into() }),
        Command::SetClusterRetention(Default::default()),
        Command::RecordTarget("file:///a".into()),
        Command::ReplaceTables(v1::TableReplacement {
            worker: Some(FIRST),
            drafts: vec![2],
            names: vec!["items".into()],
            ..Default::default()
        }),
        Command::SetArchiveForSchedules(true),
        Command::RecordLine(v1::Line { namespace: "*".into(), first_maker: "cluster/7".into() }),
        Command::KeepRecovery(v1::Recovery { number: 7, job: "j".into(), ..Default::default() }),
        Command::RecordRecoveryPoint(v1::Recovery {
            number: 7,
            last: Some(Default::default()),
            ..Default::default()
        }),
        Command::ForgetRecovery(7),
        Command::MarkWrites(v1::MarkWritesRequest { job: "j".into(), epoch: 1, awaited_clock: 1 }),
        Command::RecordForgetting(v1::Forgetting { id: 7, ids: vec![0; 8].into(), ..Default::default() }),
        Command::FinishForgetting(v1::Forgetting { id: 7, ..Default::default() }),
        Command::ProposeTextKey(vec![7; 32].into()),
        Command::SwapRun(v1::SwapRun {
            name: "j".into(),
            job: 1,
            tables: vec![1],
            stopped_epoch: 9,
            ..Default::default()
        }),
        Command::RemoveDiscardedRun(1),
        Command::GuardTables(v1::TableGuard { job: 1, tables: vec![1, 2] }),
        Command::ReplaceLease(v1::CreateJob {
            definition: Some(v1::JobDefinition { lease_ms: 4000, ..job() }),
        }),
        Command::RecordSchedule(v1::RecordSchedule { job: 1, progress: Some(Default::default()) }),
    ]);
    let (moves, step) = (
        vec![v1::ReplicaMove { group: 1, from_node: 1, to_node: 4, ..Default::default() }],
        v1::MoveStep { group: 1, replica: 11, term: 2 },
    );
    let changes = [
        Change::BeginMoves(v1::BeginMoves { moves }),
        Change::Promote(step),
        Change::CancelMove(1),
        Change::Abandon(step),
        Change::Returned(v1::ReturnedReplica { group: 1, successor: 11, votes: true }),
        Change::Drain(v1::NodeExit { node: 1, remove: true }),
        Change::CancelDrain(1),
        Change::Replicas(2),
    ];
    all.extend(changes.map(|change| Command::Placement(v1::PlacementCommand { change: Some(change) })));
    all
}

fn run(state: &mut MetaState, command: Command) -> v1::MetaOutcome {
    apply(state, MetaCommand { command: Some(command) })
}

fn cluster() -> MetaState {
    let mut state = MetaState::default();
    for command in founding() {
        assert_eq!(run(&mut state, command).error, "");
    }
    state
}

/// Bytes of a command.
fn valid() -> impl Strategy<Value = Vec<u8>> {
    let encoded = |command| MetaCommand { command: Some(command) }.encode_to_vec();
    prop::sample::select(commands().into_iter().map(encoded).collect::<Vec<_>>())
}

fn every_key_has_a_shard(state: &MetaState) -> bool {
    let mut ranges: Vec<(u64, u64)> =
        serving(state).map(|group| (group.range_start, group.range_end)).collect();
    ranges.sort_unstable();
    let follows = |next: Option<u64>, (start, end): (u64, u64)| {
        (next == Some(start) && start <= end).then(|| end.checked_add(1))
    };
    ranges.into_iter().try_fold(Some(0), follows) == Some(None)
}

proptest! {
    #[test]
    fn fuzz_meta_commands(
        is_founded in prop::bool::weighted(0.9), entries in prop::collection::vec(prop_oneof![valid(), damaged(valid())], 1..24),
    ) {
        let mut state = if is_founded { cluster() } else { MetaState::default() };
        for entry in entries {
            let Ok(MetaCommand { command: Some(command) }) = MetaCommand::decode(entry.as_slice()) else { continue };
            // A replica halts there.
            if beyond_this_build(&command).is_some() {
                continue;
            }
            frugal(ROOM + entry.len(), || run(&mut state, command));
            prop_assert!(!is_founded || every_key_has_a_shard(&state), "{:?}", state.groups);
            state.jobs.iter().for_each(|job| drop(jobs::describe(job, true)));
        }
    }
}

#[test]
fn numbers_that_are_used_up_are_refused_and_do_not_begin_anew() {
    let mut state = cluster();
    for command in [
        Command::BeginRestore(restore()),
        Command::CommitRestore(v1::CommitRestore { id: 7 }),
        Command::FinishRestore(v1::FinishRestore { id: 7 }),
    ] {
        assert_eq!(run(&mut state, command).error, "");
    }
    let create = Command::CreateTable(v1::CreateTable { definition: Some(table("users")) });
    assert!(run(&mut state, create).error.contains("run out of table numbers"));
    let begin = v1::BeginTables { whole: None, id: 8, tables: vec![table("users")], ordered: Vec::new() };
    assert!(run(&mut state, Command::BeginTables(begin)).error.contains("run out of table numbers"));
    let set =
        v1::SetTableOptimizer { name: "items".into(), optimizer: Some(sgd(0.25)), ..Default::default() };
    assert_eq!(run(&mut state, Command::SetOptimizer(set)).error, "");
    assert_eq!(state.tables[0].definition_version, u64::MAX);
}

#[test]
fn places_are_made_for_the_nodes_that_there_are() {
    let mut state = cluster();
    let begin = v1::BeginRestore { replicas: u32::MAX, nodes: vec![1; 100_000], shards: 4096, ..restore() };
    assert!(run(&mut state, Command::BeginRestore(begin)).error.contains("on nodes of the cluster"));
}
