//! A node is killed at every step of a split, a move, a drain and both restores. At each step every node is killed once, so
//! the victim is in turn the one that takes the step, each other participant, and the meta leader.

use std::collections::BTreeSet;
use std::time::Duration;

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{NodeExit, ReplicaMove, RestoreCheckpointRequest, Routing};
use tempfile::TempDir;

use crate::support::audited::Audited;
use crate::support::checkpoint::{Place, restore};
use crate::support::gate::Gate;
use crate::support::placement::{change, loads, settled};
use crate::support::pusher::Load;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

const MOVE_STEPS: [&str; 8] = [
    "placement::after_create",
    "move::before_learner",
    "move::after_learner",
    "move::after_promote",
    "move::after_voters",
    "move::before_finish",
    "move::after_finish",
    "placement::before_delete",
];

async fn start(nodes: u64, steps: &[&'static str]) -> (Cluster, Vec<Gate>, TempDir) {
    let home = tempfile::tempdir().unwrap();
    let gates: Vec<Gate> = steps.iter().map(|step| Gate::new(home.path(), step)).collect();
    let environment = vec![Gate::environment(&Vec::from_iter(&gates))];
    let options = Options { nodes, shards: 1, environment, ..Options::default() }.quick_elections();
    // New replicas need snapshots.
    let options = options.arg("--log-retain-bytes", "64KiB").arg("--flush-interval-ms", 200);
    (Cluster::start(options).await, gates, home)
}

fn load() -> Load {
    Load { pause: Duration::from_millis(20), ..Load::small("audit", 16) }
}

/// Kills and restarts `victim` while an operation waits at a closed gate.
async fn crash(cluster: &mut Cluster, gate: &Gate, victim: u64) {
    gate.reached().await;
    eprintln!("killing node {victim} at {gate:?}");
    cluster.kill(victim);
    gate.open();
    cluster.restart(victim);
}

/// Waits until the operation is over, and the nodes have exactly the replicas that are placed on them.
async fn ended(cluster: &mut Cluster, fits: impl Fn(&Routing) -> bool) -> Routing {
    let routing = settled(cluster, "the operation ends", fits).await;
    cluster.options.shards = u32::try_from(routing.shards.len()).unwrap();
    let placed = routing.shards.iter().flat_map(|shard| &shard.replicas);
    let placed: BTreeSet<u64> = placed.map(|replica| replica.replica).collect();
    eventually("no replica is left over", || async {
        let mut held = BTreeSet::new();
        for node in cluster.ids() {
            let status = cluster.status(node).await.ok_or("no answer")?;
            held.extend(status.replicas.iter().filter(|r| r.group != 0).map(|r| r.replica));
        }
        if held == placed { Ok(()) } else { Err(format!("{held:?} instead of {placed:?}")) }
    })
    .await;
    cluster.wait_ready().await;
    routing
}

async fn splits(steps: &[&'static str]) {
    let (cluster, gates, _home) = start(3, steps).await;
    let mut run = Audited::over(cluster, load()).await;
    let mut routing = ended(&mut run.cluster, |_| true).await;
    for (gate, victim) in gates.iter().flat_map(|gate| (1..=3).map(move |victim| (gate, victim))) {
        let largest = routing.shards.iter().max_by_key(|shard| shard.range_end - shard.range_start).unwrap();
        // So that each role has its turn.
        run.cluster.transfer(largest.shard, 1).await;
        gate.close();
        change(&run.cluster, Change::Split(largest.group)).await;
        crash(&mut run.cluster, gate, victim).await;
        let shards = routing.shards.len() + 1;
        routing = ended(&mut run.cluster, |routing| routing.shards.len() == shards).await;
        run.goes_on(2).await;
    }
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_survives_crashes_while_it_copies() {
    splits(&[
        "split::after_claim",
        "placement::after_create",
        "split::after_first_round",
        "split::after_freeze",
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_survives_crashes_while_it_swaps() {
    splits(&[
        "split::after_last_rows",
        "split::before_finish",
        "split::after_finish",
        "placement::before_delete",
    ])
    .await;
}

/// Moves the leader's replica to the node without one, by a move or by draining its node.
async fn moves(steps: &[&'static str], drains: bool) {
    let (cluster, gates, _home) = start(4, steps).await;
    let mut run = Audited::over(cluster, load()).await;
    for (gate, role) in gates.iter().flat_map(|gate| (0..4).map(move |role| (gate, role))) {
        let loads = loads(&ended(&mut run.cluster, |_| true).await);
        let from_node = run.cluster.leader_of(0).await;
        let mut nodes = run.cluster.ids();
        // The source, the two that stay, the destination.
        nodes.sort_by_key(|node| (*node != from_node, loads[node] == 0));
        gate.close();
        let (drain, to_node) = (NodeExit { node: from_node, remove: false }, nodes[3]);
        let moved = ReplicaMove { from_node, to_node, ..Default::default() };
        change(&run.cluster, if drains { Change::Drain(drain) } else { Change::Move(moved) }).await;
        crash(&mut run.cluster, gate, nodes[role]).await;
        ended(&mut run.cluster, |routing| self::loads(routing)[&from_node] == 0).await;
        if drains {
            change(&run.cluster, Change::CancelDrain(from_node)).await;
        }
        run.goes_on(2).await;
    }
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_survives_crashes_before_the_vote_moves() {
    moves(&MOVE_STEPS[..4], false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_survives_crashes_after_that() {
    moves(&MOVE_STEPS[4..], false).await;
}

/// A drain also takes the node out of the meta group, and cancelling it puts the node back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_survives_crashes_before_the_vote_moves() {
    moves(&MOVE_STEPS[..4], true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_survives_crashes_after_that() {
    moves(&MOVE_STEPS[4..], true).await;
}

/// Afterwards all rows are those of the checkpoint, or all are unchanged. After `commits_from` steps, only the former.
async fn restores(steps: &[&'static str], commits_from: usize, tables: &[&str]) {
    let ((mut cluster, gates, _home), place) = (start(3, steps).await, Place::new());
    let ids = Vec::from_iter(0..500);
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    table.set(&ids, &[1.0; 500]).await.unwrap();
    place.create(&cluster, 1, "c").await.unwrap();
    let request = RestoreCheckpointRequest {
        url: place.url.clone(),
        name: "c".into(),
        tables: tables.iter().map(|&name| name.into()).collect(),
        shards: if tables.is_empty() { 2 } else { 0 },
        ..Default::default()
    };
    for (at, victim) in (0..gates.len()).flat_map(|at| (1..=3).map(move |victim| (at, victim))) {
        Trainer::connect(&cluster.endpoints()).await.table("t").await.set(&ids, &[2.0; 500]).await.unwrap();
        gates[at].close();
        let strike = async {
            gates[at].reached().await;
            eprintln!("killing node {victim} at {:?}", gates[at]);
            cluster.node(victim).strike();
            gates[at].open();
        };
        let (outcome, ()) = tokio::join!(restore(&cluster, victim % 3 + 1, request.clone()), strike);
        cluster.kill(victim);
        cluster.restart(victim);
        // A table restore is refused while any restore is running.
        eventually("the restore is over", || async {
            let dry = RestoreCheckpointRequest {
                dry_run: true,
                tables: vec!["t".into()],
                shards: 0,
                ..request.clone()
            };
            restore(&cluster, 1, dry).await.map_err(|status| status.to_string())
        })
        .await;
        ended(&mut cluster, |_| true).await;
        let rows = Trainer::connect(&cluster.endpoints()).await.table("t").await.pull(&ids).await.unwrap();
        let may_be_unchanged = at < commits_from && outcome.is_err();
        assert!(rows == [1.0; 500] || (may_be_unchanged && rows == [2.0; 500]), "{outcome:?}: {rows:?}");
        cluster.assert_replicas_equal().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_survives_crashes_before_its_commit() {
    restores(
        &["restore::begun", "placement::after_create", "part_loader::loaded", "restore::filled"],
        4,
        &[],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_survives_crashes_after_its_commit() {
    restores(
        &["restore::committed", "restore::sealed", "restore::opened", "placement::before_delete"],
        0,
        &[],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_restore_survives_crashes() {
    restores(
        &["some_tables::begun", "part_loader::loaded", "some_tables::filled", "some_tables::closed"],
        4,
        &["t"],
    )
    .await;
}
