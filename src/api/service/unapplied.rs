//! A shard behind its handler, while nothing of its log is applied: clients are answered, and what they send again counts once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use evershard_model::KeyRange;
use evershard_node::Usage;
use evershard_node::error::RequestError;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{ListedReplica, Replicas, ShardReplica};
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::parameter_service_server::ParameterService;
use evershard_proto::v1::{
    ErrorKind, MetaSession, MetaState, PushRequest, TableDefinition, TableDescription,
};
use evershard_raft::{ApplyThreads, GroupRegistry, Peer, RaftOptions};
use evershard_shard::ingest::PushRoom;
use evershard_shard::{ShardMachine, ShardOptions};
use evershard_storage::disk::RealDisk;
use evershard_storage::log::{Driver, Log, LogOptions};
use evershard_storage::rocks::{ReplicaIdentity, ReplicaStore, RocksOptions, RocksShared};
use tokio::time::timeout;

use crate::access::KnownCluster;
use crate::service::{
    ClientBounds, ClientBudget, ParameterHandler, Puller, ReadConsistency, ReadPool, WriteAccess,
};

/// Nothing here takes this long unless it never comes.
const PATIENCE: Duration = Duration::from_secs(20);
const TABLE: u32 = 2;
const ID: u64 = 5;

fn create_table() -> Bytes {
    let definition = Some(TableDefinition { name: "items".into(), dim: 1, ..Default::default() });
    let table = TableDescription { number: TABLE, definition, ..Default::default() };
    ShardCommand::Schema { table, dropped: false }.encode()
}

fn add_one(seq: u64) -> Bytes {
    let mut builder = PushBodyBuilder::new(0);
    let values = builder.section(TABLE, Operation::Add, Encoding::F32, 1, None, &[key_of(TABLE, ID)]);
    values.copy_from_slice(&1_f32.to_le_bytes());
    builder.finish(7, seq, 0)
}

#[test]
fn a_push_that_is_not_applied_is_answered_and_keeps_its_place() {
    let home = tempfile::tempdir().expect("a folder");
    let identity = ReplicaIdentity { cluster: "test".into(), node: 1, group: 1, shard: 3, replica: 1 };
    let rocks = RocksShared::new(RocksOptions::default()).expect("an environment");
    let store = ReplicaStore::create(&home.path().join("store"), &identity, &rocks).expect("created");
    let machine = Arc::new(ShardMachine::open(ShardOptions::new(KeyRange::ALL), store).expect("loaded"));
    let log_options = LogOptions::new(home.path().join("log"));
    let (log, _) = Log::open(log_options, Arc::new(RealDisk), Driver::Threaded).expect("a log");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (registry, raft) = runtime.block_on(async {
        let options = RaftOptions::new("test", 1, home.path().join("raft"));
        let registry = GroupRegistry::new(options, ApplyThreads::start(1).expect("threads")).expect("made");
        let its_log = log.group(1, 1).expect("the group's log");
        let raft = registry.open(1, 1, machine.clone(), its_log).await.expect("opened");
        raft.initialize(BTreeMap::from([(1, Peer::default())])).await.expect("a group of one");
        let mut watch = raft.watch();
        timeout(PATIENCE, watch.wait_for(|known| known.is_ready)).await.expect("in time").expect("it leads");
        raft.propose(create_table()).expect("admitted").await.expect("applied");
        (registry, raft)
    });
    let replicas = Arc::new(Replicas::default());
    replicas.add_shard(ShardReplica {
        listed: ListedReplica {
            group: 1,
            shard: 3,
            replica: 1,
            range_start: 0,
            range_end: u64::MAX,
            started: true,
            making: 1,
            damaged: false,
        },
        raft,
        writers: Default::default(),
        machine: machine.clone(),
        reader: machine.reader(),
        sequences: Default::default(),
        push_room: PushRoom::new(8 << 20),
        steps: Default::default(),
        counted_compaction: Default::default(),
        is_left: Default::default(),
    });
    let pool = Arc::new(ReadPool::start("test", 1).expect("a thread"));
    // Room for one call: what the one before holds, the next one lacks.
    let bounds = ClientBounds { stream_bytes: 1024, node_bytes: 1024, reply_patience: PATIENCE };
    let budget = ClientBudget::new(bounds, Default::default());
    let mut state = MetaState { next_session: 8, ..Default::default() };
    state.sessions.push(MetaSession { session: 7, ..Default::default() });
    let state = Arc::new(state);
    let known: KnownCluster = Arc::new(move || state.clone());
    let consistency = ReadConsistency::new(Arc::default(), known.clone());
    let peers = Arc::new(PeerClients::new(Default::default(), Default::default()));
    let usage = Arc::new(Usage::new(Arc::default(), replicas.clone(), peers));
    let writes = WriteAccess::new(usage, Arc::default(), known);
    let puller =
        Puller::new(replicas.clone(), consistency.clone(), budget.clone(), pool.clone(), pool.clone());
    let handler = ParameterHandler::new(replicas, consistency, writes, budget, puller, pool);
    let push = |seq| {
        let request = tonic::Request::new(PushRequest { group: 1, body: add_one(seq) });
        let answered = runtime.block_on(async { timeout(PATIENCE, handler.push(request)).await });
        answered.expect("it is answered").map_err(|status| RequestError::from_status(&status).kind())
    };

    // What is committed waits for this. The handler cannot tell that from a lost quorum.
    let applying = machine.lock_applier();
    for seq in [1, 2, 1] {
        assert_eq!(push(seq).err(), Some(ErrorKind::Unavailable), "push {seq}");
    }
    drop(applying);
    let deadline = Instant::now() + PATIENCE;
    while push(1).is_err() {
        assert!(Instant::now() < deadline, "the push is never applied");
    }
    let mut row = BytesMut::new();
    machine.pull(TABLE, &key_of(TABLE, ID).to_le_bytes(), None, &mut row).expect("a pull");
    assert_eq!(row[..], 2_f32.to_le_bytes(), "each counts once");
    runtime.block_on(registry.stop());
    log.close().expect("closed");
}
