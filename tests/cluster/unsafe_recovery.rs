//! Two of three disks wiped: the survivor lets nobody overwrite it and takes nothing for a majority; by an operator's
//! explicit decision it goes on alone, with all that it held, and its wiped peers become replicas again. Peers that come
//! back with their old disks, against all advice, do not split the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use crate::support::checkpoint::Place;
use crate::support::ledger::Ledger;
use crate::support::pusher::{Load, Pusher, wait_progress};
use crate::support::raw::RawSession;
use crate::support::trainer::{Table, Trainer};
use crate::support::{Cluster, Options, eventually};
use evershard::ClientOptions;
use evershard_proto::v1::{InitClusterRequest, NodeAddress, ShardDescription, UnsafeRecoverRequest};

const DIM: usize = 8;
const SURVIVOR: u64 = 1;
const LOST: [u64; 2] = [2, 3];

struct Run {
    cluster: Cluster,
    /// Has a checkpoint, `before`, from when all was well.
    place: Place,
    ledger: Ledger,
}

impl Run {
    /// A cluster with rows, all on every node; then two nodes are dead and their disks empty.
    async fn start() -> Self {
        let run = Self::start_with_old_disks().await;
        for id in LOST {
            std::fs::remove_dir_all(run.cluster.node(id).data()).unwrap();
        }
        run
    }

    /// The same, and the disks of the dead are as they were.
    async fn start_with_old_disks() -> Self {
        let options = Options { shards: 2, ..Options::default() };
        let options = options.quick_elections().arg("--flush-interval-ms", 200);
        let mut cluster = Cluster::start(options).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let _table = trainer.integers("audit", DIM).await;
        let pusher = Pusher::start(cluster.endpoints(), Load::small("audit", DIM), 1);
        wait_progress(std::slice::from_ref(&pusher), 50).await;
        let ledger = pusher.finish().await;
        cluster.wait_caught_up().await;
        let place = Place::new();
        eventually("a checkpoint", || async {
            place.create(&cluster, SURVIVOR, "before").await.map_err(|status| status.to_string())
        })
        .await;
        for id in LOST {
            cluster.kill(id);
        }
        Run { cluster, place, ledger }
    }

    async fn held(&self) -> BTreeMap<u64, u64> {
        let status = eventually("the survivor answers", || async {
            self.cluster.status(SURVIVOR).await.ok_or_else(|| "no answer".to_owned())
        })
        .await;
        status.replicas.into_iter().map(|r| (r.group, r.replica)).collect()
    }

    async fn cluster_id(&self) -> String {
        self.cluster.routing(SURVIVOR).await.unwrap().cluster_id
    }

    async fn recover(&self, cluster_id: &str, lost_nodes: &[u64]) -> Result<Vec<u64>, tonic::Status> {
        let request =
            UnsafeRecoverRequest { cluster_id: cluster_id.to_owned(), lost_nodes: lost_nodes.to_vec() };
        let reply = self.cluster.admin(SURVIVOR).unsafe_recover(request).await?;
        Ok(reply.into_inner().groups.into_iter().map(|group| group.group).collect())
    }

    /// Waits until every group votes with a replica on each node, none of them one of `given_up`.
    async fn wait_three_voters(&self, given_up: &[u64]) {
        eventually("every group has three voters", || async {
            for id in LOST {
                let status = self.cluster.status(id).await.ok_or("no answer")?;
                let votes = |role: &str| matches!(role, "leader" | "follower");
                if !status.ready
                    || status.replicas.len() != 3
                    || !status.replicas.iter().all(|r| votes(&r.role) && !given_up.contains(&r.replica))
                {
                    return Err(format!("{status:?}"));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Until then a group may still need the survivor's vote: who decides is changed in two steps.
    async fn wait_replaced(&self, replicas: usize) {
        eventually("every replacement is recorded", || async {
            let mut replaced = BTreeSet::new();
            for id in self.cluster.ids() {
                let log = std::fs::read_to_string(self.cluster.node(id).log()).map_err(|e| e.to_string())?;
                let told = log.lines().filter_map(|line| line.split_once("a replica left its group"));
                replaced.extend(told.map(|(_, which)| which.to_owned()));
            }
            if replaced.len() == replicas { Ok(()) } else { Err(format!("{replaced:?}")) }
        })
        .await;
    }

    async fn table(&self) -> Table {
        Trainer::connect(&self.cluster.endpoints()).await.table("audit").await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_refuses_to_be_overwritten_or_to_be_a_majority() {
    let mut run = Run::start().await;
    let before = run.held().await;
    let nodes = run.cluster.routing(SURVIVOR).await.unwrap().nodes;
    for id in LOST {
        run.cluster.restart(id);
    }
    // Nobody makes a new cluster of the empty ones beside it, nor of it.
    let request = InitClusterRequest {
        nodes: nodes.into_iter().map(|n| NodeAddress { id: n.id, address: n.address }).collect(),
        shards: 2,
        replicas: 3,
        cluster_version: None,
    };
    // Nor do the empty ones without it: each was told of it, and asks.
    let lost = request.nodes.iter().filter(|node| LOST.contains(&node.id)).cloned().collect();
    let without = InitClusterRequest { nodes: lost, replicas: 2, ..request.clone() };
    for (id, request) in [(1, &request), (2, &request), (3, &request), (2, &without), (3, &without)] {
        let refused = eventually("init is refused", || async {
            match run.cluster.admin(id).init_cluster(request.clone()).await {
                Ok(reply) => panic!("node {id}: a second beginning: {reply:?}"),
                Err(status) if status.code() == tonic::Code::Unavailable => Err(status.to_string()),
                Err(status) => Ok(status),
            }
        })
        .await;
        eprintln!("node {id}: {refused}");
    }
    // Some elections later.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let routing = run.cluster.routing(SURVIVOR).await.unwrap();
    let leads = |shard: &ShardDescription| shard.leader_node == SURVIVOR;
    assert!(!routing.shards.iter().any(leads), "it serves nothing without a majority: {routing:?}");
    assert_eq!(run.held().await, before, "it holds what it held");
    for id in LOST {
        let status = run.cluster.status(id).await.unwrap();
        assert!(status.replicas.is_empty(), "nothing was made on node {id}: {status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_goes_on_alone_when_told_and_its_peers_come_back() {
    let mut run = Run::start().await;
    let before = run.held().await;
    let cluster_id = run.cluster_id().await;
    // Not meant for it, or not true: nothing happens.
    assert!(run.recover("another", &LOST).await.is_err());
    assert!(run.recover(&cluster_id, &[]).await.is_err());
    assert!(run.recover(&cluster_id, &[SURVIVOR, 2]).await.is_err());
    assert_eq!(
        run.recover(&cluster_id, &[3]).await.unwrap_or_default(),
        Vec::<u64>::new(),
        "2 of 3 would do"
    );

    let recovered = run.recover(&cluster_id, &LOST).await.unwrap();
    assert_eq!(recovered, Vec::from_iter(before.keys().copied()));
    let node = run.cluster.node(SURVIVOR);
    assert!(node.log_contains("UNSAFE RECOVERY"), "{}", node.log_tail());
    for shard in run.cluster.shards() {
        assert_eq!(run.cluster.leader_of(shard).await, SURVIVOR);
    }
    assert_eq!(run.held().await, before, "under its old ids");
    // A shard may know a session that only the lost nodes had opened: it would drop the first pushes of another one of that number.
    let session = RawSession::open(&run.cluster).await.number;
    assert!(session > 1 << 20, "{session} may have been given away before");
    // All was on the survivor, so nothing is lost; and it takes more.
    let table = run.table().await;
    run.ledger.assert_matches(&table.pull(&run.ledger.ids()).await.unwrap(), DIM);
    let pusher = Pusher::start(run.cluster.endpoints(), Load::small("audit", DIM), 2);
    wait_progress(std::slice::from_ref(&pusher), 20).await;
    assert_eq!(run.recover(&cluster_id, &LOST).await.unwrap(), Vec::<u64>::new(), "done before");

    // The empty ones come back and carry their weight.
    for id in LOST {
        run.cluster.restart(id);
    }
    run.wait_three_voters(&[]).await;
    run.wait_replaced(2 * 3).await;
    run.cluster.wait_caught_up().await;
    run.cluster.kill(SURVIVOR);
    wait_progress(std::slice::from_ref(&pusher), 10).await;
    run.cluster.restart(SURVIVOR);
    run.cluster.wait_ready().await;
    run.ledger.merge(&pusher.finish().await);
    run.ledger.assert_matches(&table.pull(&run.ledger.ids()).await.unwrap(), DIM);
    run.cluster.assert_replicas_equal().await;
}

/// Of one shard two of three replicas are damaged, on nodes that live: nothing else of theirs is given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_that_lost_its_majority_on_living_nodes_goes_on_alone() {
    let mut run = Run::start_with_old_disks().await;
    let first = run.cluster.routing(SURVIVOR).await.unwrap().shards[0].group;
    let cluster_id = run.cluster_id().await;
    for id in LOST {
        let replicas = std::fs::read_dir(run.cluster.node(id).data().join("replicas")).unwrap();
        let replicas = replicas.map(|entry| entry.unwrap().path());
        let is_of_group =
            |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with(&format!("{first}-"));
        let damaged: Vec<PathBuf> = replicas.filter(is_of_group).collect();
        assert_eq!(damaged.len(), 1, "{damaged:?}");
        std::fs::remove_file(damaged[0].join("meta")).unwrap();
        run.cluster.restart(id);
    }
    eventually("both are quarantined, and the others are there", || async {
        for id in LOST {
            let status = run.cluster.status(id).await.ok_or("no answer")?;
            let role_is = |group: u64, roles: &[&str]| {
                status.replicas.iter().any(|r| r.group == group && roles.contains(&r.role.as_str()))
            };
            let is_there = |group| role_is(group, &["leader", "follower"]);
            if !role_is(first, &["quarantined"]) || !is_there(0) || !is_there(first + 1) {
                return Err(format!("{status:?}"));
            }
        }
        Ok(())
    })
    .await;
    assert_eq!(run.recover(&cluster_id, &LOST).await.unwrap(), [first]);
    let given_up = run.cluster.status(SURVIVOR).await.unwrap().given_up;
    run.wait_three_voters(&given_up).await;
    run.cluster.wait_caught_up().await;
    run.ledger.assert_matches(&run.table().await.pull(&run.ledger.ids()).await.unwrap(), DIM);
    run.cluster.assert_replicas_equal().await;
}

/// Against all advice the lost nodes come back with their old disks: they hear of it before they start a replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_disks_that_come_back_are_given_up() {
    let mut run = Run::start_with_old_disks().await;
    let cluster_id = run.cluster_id().await;
    let groups = Vec::from_iter(run.held().await.into_keys());
    assert_eq!(run.recover(&cluster_id, &LOST).await.unwrap(), groups);
    let given_up = run.cluster.status(SURVIVOR).await.unwrap().given_up;
    assert_eq!(given_up.len(), 6, "two of each of three groups: {given_up:?}");
    assert_eq!(run.cluster.routing(SURVIVOR).await.unwrap().recovery_epoch, 6);
    // Entries may have the numbers of others that only the lost ones had: no checkpoint builds upon an earlier one.
    for (name, parent) in [("after", ""), ("later", "after")] {
        let made = eventually("a checkpoint after the recovery", || async {
            run.place.create(&run.cluster, SURVIVOR, name).await.map_err(|status| status.to_string())
        })
        .await;
        assert_eq!(made.parent, parent, "{name}");
    }
    let pusher = Pusher::start(run.cluster.endpoints(), Load::small("audit", DIM), 2);
    wait_progress(std::slice::from_ref(&pusher), 20).await;
    for id in LOST {
        run.cluster.restart(id);
    }
    run.wait_three_voters(&given_up).await;
    for id in LOST {
        let node = run.cluster.node(id);
        assert!(node.log_contains("given up by an unsafe recovery"), "{}", node.log_tail());
        assert_eq!(run.cluster.status(id).await.unwrap().given_up, given_up);
    }
    wait_progress(std::slice::from_ref(&pusher), 10).await;
    run.ledger.merge(&pusher.finish().await);
    run.cluster.wait_caught_up().await;
    run.ledger.assert_matches(&run.table().await.pull(&run.ledger.ids()).await.unwrap(), DIM);
    run.cluster.assert_replicas_equal().await;
    // It is on their disks: they start once more, as what they are now.
    run.cluster.kill_all();
    run.cluster.start_all();
    run.cluster.wait_ready().await;
    assert_eq!(run.cluster.routing(SURVIVOR).await.unwrap().recovery_epoch, 6);
    run.ledger.assert_matches(&run.table().await.pull(&run.ledger.ids()).await.unwrap(), DIM);
}

/// The old nodes start while the survivor cannot be heard: they are a majority of the old groups, and lead them. Nobody who
/// has seen the recovery gets a push acknowledged or a row read by them, and they end when they hear of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_majority_takes_nothing_from_who_has_seen_the_recovery() {
    let mut run = Run::start_with_old_disks().await;
    let cluster_id = run.cluster_id().await;
    // One that worked before, and learns of it by its first push.
    let options = || ClientOptions { deadline: Duration::from_secs(8), ..ClientOptions::default() };
    let trainer = Trainer::with(&run.cluster.endpoints(), options()).await;
    let table = trainer.table("audit").await;
    // Who gives up waiting breaks nothing off, and who asks again waits until it is done.
    let asked = run.recover(&cluster_id, &LOST);
    drop(tokio::time::timeout(Duration::from_millis(50), asked).await);
    run.recover(&cluster_id, &LOST).await.unwrap();
    let given_up = run.cluster.status(SURVIVOR).await.unwrap().given_up;
    let ids: Vec<u64> = (0..512).collect();
    let ones = vec![1.0; ids.len() * DIM];
    table.push(&ids, &ones).await.unwrap();
    let before = table.pull(&ids).await.unwrap();

    run.cluster.node(SURVIVOR).freeze();
    for id in LOST {
        run.cluster.restart(id);
    }
    let is_split = eventually("the old nodes lead the old groups", || async {
        let mut led = Vec::new();
        for id in LOST {
            let status = run.cluster.status(id).await.ok_or("no answer")?;
            led.extend(status.replicas.into_iter().filter(|r| r.role == "leader").map(|r| r.replica));
        }
        if led.len() == 3 { Ok(led) } else { Err(format!("{led:?}")) }
    })
    .await;
    assert!(is_split.iter().all(|replica| given_up.contains(replica)), "{is_split:?}");
    // Each time in a higher term, in the end in one above the survivor's: it would follow such a leader if it listened to it.
    for to in LOST.repeat(4) {
        run.cluster.transfer(0, to).await;
    }
    let pushed = table.push(&ids, &ones).await;
    assert!(pushed.is_err(), "pushed to a history that was given up");
    let pulled = table.pull(&ids).await;
    assert!(pulled.is_err(), "read from a history that was given up");
    let made = trainer.client.create_table(crate::support::trainer::integers("late", DIM)).await;
    assert!(made.is_err(), "made in a history that was given up");

    run.cluster.node(SURVIVOR).thaw();
    run.wait_three_voters(&given_up).await;
    run.cluster.wait_caught_up().await;
    run.cluster.assert_replicas_equal().await;
    // The push that failed may have been applied since, by the survivor; once, and as a whole for each shard.
    let after = table.pull(&ids).await.unwrap();
    for (at, (before, after)) in before.iter().zip(&after).enumerate() {
        assert!(
            *after == *before || *after == before - 1.0,
            "broken promise: row {}: {after} after {before}",
            at / DIM
        );
    }
}

/// A node that is only slow, or cut off from its operator, is not lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_answers_with_its_replicas_is_not_lost() {
    let cluster = Cluster::with_shards(1).await;
    let cluster_id = cluster.routing(1).await.unwrap().cluster_id;
    let request = UnsafeRecoverRequest { cluster_id, lost_nodes: vec![2, 3] };
    let refused = cluster.admin(1).unsafe_recover(request).await.unwrap_err();
    assert!(refused.message().contains("is not lost"), "{refused}");
    cluster.wait_ready().await;
    cluster.assert_replicas_equal().await;
}

/// The wiped nodes ask each other for the meta state first, and both have its latest version before their replicas are marked
/// as created.
#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_nodes_that_ask_each_other_learn_that_they_may_start() {
    let mut cluster = Cluster::start(Options { shards: 2, ..Options::default() }.quick_elections()).await;
    cluster.wait_caught_up().await;
    let cluster_id = cluster.routing(3).await.unwrap().cluster_id;
    for id in [1, 2] {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.node(id).data()).unwrap();
    }
    cluster
        .admin(3)
        .unsafe_recover(UnsafeRecoverRequest { cluster_id, lost_nodes: vec![1, 2] })
        .await
        .unwrap();
    for id in [1, 2] {
        cluster.node_mut(id).start(Some("placement::mark_lost=fail@180"));
    }
    cluster.wait_ready().await;
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
}
