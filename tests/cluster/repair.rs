//! Repair comes before splits and other moves, and nodes that were replaced rejoin when they return.

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{ReplicaMove, Routing};

use crate::support::gate::{Gate, without_snapshots};
use crate::support::placement::{ask, change, ctl, ctl_ok, settled};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

fn options(nodes: u64) -> Options {
    Options { nodes, shards: 1, ..Options::default() }.quick_elections().arg("--replace-after-seconds", 3)
}

fn hosts(routing: &Routing, node: u64) -> bool {
    routing.shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.node == node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_interrupts_a_split_which_then_continues() {
    let home = tempfile::tempdir().unwrap();
    let gate = Gate::new(home.path(), "split::after_first_round");
    let environment = vec![Gate::environment(&[&gate])];
    let mut cluster = Cluster::start(Options { environment, ..options(4) }).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    table.set(&[1, 2, 3], &[7.0; 3]).await.unwrap();
    cluster.transfer(0, 1).await;
    gate.close();
    change(&cluster, Change::Split(cluster.first_group().await)).await;
    gate.reached().await;
    cluster.kill(3);
    eventually("the repair", || async {
        let now = ask(&cluster, None).await?;
        if now.routing.as_ref().is_some_and(|routing| hosts(routing, 3)) {
            Err(format!("{now:?}"))
        } else {
            Ok(())
        }
    })
    .await;
    gate.open();
    settled(&cluster, "the split ends", |routing| routing.shards.len() == 2 && !hosts(routing, 3)).await;
    assert_eq!(table.pull(&[1, 2, 3]).await.unwrap(), [7.0; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_takes_the_place_of_an_operators_move() {
    let (options, _held) = without_snapshots(options(4), &[]);
    let mut cluster = Cluster::start(options).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 256).await;
    eventually("the log is purged", || async {
        table.set(&Vec::from_iter(0..1000), &vec![1.0; 256_000]).await.unwrap();
        let now = cluster.look().await;
        let is_purged = (1..=3).all(|node| now.replica(node, 0).is_some_and(|replica| replica.purged > 0));
        if is_purged { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    change(&cluster, Change::Move(ReplicaMove { from_node: 1, to_node: 4, ..Default::default() })).await;
    cluster.kill(3);
    eventually("the repair runs", || async {
        let running = ask(&cluster, None).await?.running;
        let is_repair = |next: &ReplicaMove| (next.shard, next.from_node, next.to_node) == (0, 3, 4);
        if running.iter().any(is_repair) { Ok(()) } else { Err(format!("{running:?}")) }
    })
    .await;
}

/// Each of the two is the other's first choice for the meta state, and both have the same stale one.
async fn two_of_five_return(are_frozen: bool) {
    let mut cluster = Cluster::start(Options { replicas: 5, ..options(5) }).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    for node in [1, 2] {
        if are_frozen { cluster.node(node).freeze() } else { cluster.kill(node) }
    }
    eventually("the meta group has dropped both", || async {
        let now = ask(&cluster, None).await?;
        let is_idle = now.running.is_empty() && now.planned.is_empty();
        let left = (3..=5).map(|node| std::fs::read_to_string(cluster.node(node).log()).unwrap());
        let left: usize = left.map(|log| log.matches("a replica left its group").count()).sum();
        if is_idle && left >= 2 { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
    for node in [1, 2] {
        if are_frozen { cluster.node(node).thaw() } else { cluster.restart(node) }
    }
    eventually("health", || async {
        let health = ctl(&cluster, "health").await;
        if health.code == 0 { Ok(()) } else { Err(format!("{health:?}")) }
    })
    .await;
    ctl_ok(&cluster, "shard transfer-leader 0 --to 1").await;
    Trainer::connect(&cluster.endpoints()).await.table("t").await.push(&[1], &[-1.0]).await.unwrap();
    assert_eq!(table.pull(&[1]).await.unwrap(), [1.0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_replaced_nodes_rejoin_after_a_restart() {
    two_of_five_return(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_replaced_nodes_rejoin_after_a_pause() {
    two_of_five_return(true).await;
}
