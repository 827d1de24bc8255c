//! A shard behind its door, while nothing of its log is applied: clients are answered, and what they send again counts once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::push_body::Operation;
use evershard_proto::v1::parameter_service_server::ParameterService;
use evershard_proto::v1::{ErrorKind, MetaState, PushRequest};
use evershard_raft::{ApplyThreads, GroupRegistry, Peer, RaftOptions};
use evershard_storage::disk::RealDisk;
use evershard_storage::log::{Driver, Log, LogOptions};
use tokio::time::timeout;

use super::harness::{Replica, pull, wait_until};
use super::script::{one, schema};
use crate::api::access::KnownCluster;
use crate::api::service::{
    ClientBounds, ClientBudget, ParameterHandler, Puller, ReadConsistency, ReadPool, WriteAccess,
};
use crate::error::RequestError;
use crate::model::KeyRange;
use crate::node::Usage;
use crate::node::peer::PeerClients;
use crate::node::replica::{ListedReplica, Replicas, ShardReplica};
use crate::shard::ingest::PushRoom;

/// Nothing here takes this long unless it never comes.
const PATIENCE: Duration = Duration::from_secs(20);

#[test]
fn a_push_that_is_not_applied_is_answered_and_keeps_its_place() {
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    let log_options = LogOptions::new(replica.folder("log"));
    let (log, _) = Log::open(log_options, Arc::new(RealDisk), Driver::Threaded).expect("a log");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (registry, raft) = runtime.block_on(async {
        let options = RaftOptions::new("test", 1, replica.folder("raft"));
        let registry = GroupRegistry::new(options, ApplyThreads::start(1).expect("threads")).expect("made");
        let its_log = log.group(1, 1).expect("the group's log");
        let raft = registry.open(1, 1, machine.clone(), its_log).await.expect("opened");
        raft.initialize(BTreeMap::from([(1, Peer::default())])).await.expect("a group of one");
        let mut watch = raft.watch();
        timeout(PATIENCE, watch.wait_for(|known| known.is_ready)).await.expect("in time").expect("it leads");
        raft.propose(schema(2, false)).expect("admitted").await.expect("applied");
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
    let known: KnownCluster = Arc::new(|| Arc::new(MetaState { next_session: 8, ..Default::default() }));
    let consistency = ReadConsistency::new(Arc::default(), known.clone());
    let peers = Arc::new(PeerClients::new(Default::default(), Default::default()));
    let usage = Arc::new(Usage::new(Arc::default(), replicas.clone(), peers));
    let writes = WriteAccess::new(usage, Arc::default(), known);
    let puller =
        Puller::new(replicas.clone(), consistency.clone(), budget.clone(), pool.clone(), pool.clone());
    let handler = ParameterHandler::new(replicas, consistency, writes, budget, puller, pool);
    let push = |seq| {
        let body = one(7, seq, 2, Operation::Add, &[(5, &[1.0])]);
        let request = tonic::Request::new(PushRequest { group: 1, body });
        let answered = runtime.block_on(async { timeout(PATIENCE, handler.push(request)).await });
        answered.expect("it is answered").map_err(|status| RequestError::from_status(&status).kind())
    };

    // What is committed waits for this. The door cannot tell that from a lost quorum.
    let applying = machine.lock_applier();
    for seq in [1, 2, 1] {
        assert_eq!(push(seq).err(), Some(ErrorKind::Unavailable), "push {seq}");
    }
    drop(applying);
    wait_until(|| push(1).is_ok());
    assert_eq!(pull(machine, 2, 5), (vec![2.0], true), "each counts once");
    runtime.block_on(registry.stop());
    log.close().expect("closed");
}
