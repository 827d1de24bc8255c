//! Repair, growing, shrinking, balance and health, while clients push.

use std::collections::BTreeSet;

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{ReplicaMove, Routing};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::audited::Audited;
use crate::support::placement::{ask, change, ctl, ctl_ok, emptied, is_even, loads, settled};
use crate::support::pusher::Load;
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, Options, eventually};

fn options(nodes: u64, shards: u32) -> Options {
    Options { nodes, shards, ..Options::default() }.quick_elections()
}

async fn audited(options: Options) -> Audited {
    Audited::over(Cluster::start(options).await, Load::small("audit", 8)).await
}

fn nodes_of(routing: &Routing, shard: usize) -> BTreeSet<u64> {
    routing.shards[shard].replicas.iter().map(|replica| replica.node).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_die_in_turn_and_one_returns() {
    let mut run = audited(options(5, 3).arg("--replace-after-seconds", 1)).await;
    for dead in [3, 2] {
        run.cluster.kill(dead);
        settled(&run.cluster, "the repair", |routing| loads(routing)[&dead] == 0).await;
        run.goes_on(5).await;
    }
    // With the meta group still on five nodes, this would be its third loss.
    run.cluster.kill(1);
    run.goes_on(5).await;
    eventually("the meta group leads", || ask(&run.cluster, None)).await;
    run.cluster.restart(1);
    run.cluster.restart(3);
    eventually("the returned node keeps only a new meta replica", || async {
        let replicas = run.cluster.status(3).await.ok_or("no answer")?.replicas;
        if replicas.iter().all(|replica| replica.group == 0) { Ok(()) } else { Err(format!("{replicas:?}")) }
    })
    .await;
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_gets_its_share_and_a_removed_one_stays_out() {
    let mut run = audited(options(3, 4).arg("--auto-balance", true)).await;
    let refused = ctl(&run.cluster, "node remove 1 --yes").await;
    assert!(refused.code == 1 && refused.stderr.contains("2 nodes are left for 3 replicas"), "{refused:?}");
    let new = run.cluster.add_node();
    settled(&run.cluster, "the new node's share", |routing| loads(routing).get(&new) == Some(&3)).await;
    ctl_ok(&run.cluster, "node remove 1 --yes").await;
    emptied(&run.cluster, 1).await;
    run.cluster.kill(1);
    run.cluster.restart(1);
    eventually("it knows that it was removed", || async {
        run.cluster.status(1).await.ok_or("no answer")?;
        let answer = run.cluster.node(1).http("/readyz").await;
        if answer.contains("removed") { Ok(()) } else { Err(answer) }
    })
    .await;
    run.cluster.kill(1);
    let routing = settled(&run.cluster, "three nodes", |_| true).await;
    assert_eq!(loads(&routing), [(2, 4), (3, 4), (4, 4)].into());
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replica_count_changes_and_a_single_replica_moves() {
    let mut run = audited(options(3, 2)).await;
    let has =
        |count: usize| move |routing: &Routing| routing.shards.iter().all(|s| s.replicas.len() == count);
    assert_eq!(ctl(&run.cluster, "cluster set-replicas 4").await.code, 1);
    ctl_ok(&run.cluster, "cluster set-replicas 1 --yes").await;
    let from = *nodes_of(&settled(&run.cluster, "one replica", has(1)).await, 0).first().unwrap();
    let to = from % 3 + 1;
    ctl_ok(&run.cluster, &format!("shard move 0 --to {to}")).await;
    assert_eq!(nodes_of(&settled(&run.cluster, "the move", has(1)).await, 0), [to].into());
    ctl_ok(&run.cluster, "cluster set-replicas 2").await;
    settled(&run.cluster, "two replicas", has(2)).await;
    run.cluster.options.replicas = 2;
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_is_cancelled_or_outlives_the_crash_of_every_node() {
    let mut run = audited(options(4, 1)).await;
    let wanted = Change::Move(ReplicaMove { shard: 0, from_node: 1, to_node: 4, ..Default::default() });
    run.cluster.kill(4);
    eventually("a move to a dead node is refused", || async {
        let refusal = ask(&run.cluster, Some(wanted)).await.expect_err("refused");
        if refusal.contains("node 4 is down") { Ok(()) } else { Err(refusal) }
    })
    .await;
    run.cluster.restart(4);
    change(&run.cluster, wanted).await;
    run.cluster.kill(4);
    change(&run.cluster, Change::CancelMove(0)).await;
    let before = nodes_of(&settled(&run.cluster, "the cancellation", |_| true).await, 0);
    run.cluster.restart(4);
    // On a slow machine the move may have been past its point of no return.
    let (from_node, to_node) = if before.contains(&1) { (1, 4) } else { (4, 1) };
    change(&run.cluster, Change::Move(ReplicaMove { shard: 0, from_node, to_node, ..Default::default() }))
        .await;
    run.cluster.kill_all();
    run.cluster.start_all();
    settled(&run.cluster, "the move", |routing| nodes_of(routing, 0) == [2, 3, to_node].into()).await;
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_does_not_block_its_removal() {
    let mut cluster = Cluster::start(options(4, 2)).await;
    cluster.kill(1);
    ctl_ok(&cluster, "node remove 1 --yes").await;
    let routing = settled(&cluster, "three nodes", |routing| routing.nodes.len() == 3).await;
    assert_eq!(loads(&routing), [(2, 2), (3, 2), (4, 2)].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_even_out_after_a_restart_except_those_placed_by_hand() {
    let mut cluster =
        Cluster::start(Options { shards: 6, ..Options::default() }.arg("--auto-balance", true)).await;
    cluster.node_mut(3).stop();
    for shard in 0..2 {
        ctl_ok(&cluster, &format!("shard transfer-leader {shard} --to 1")).await;
    }
    cluster.restart(3);
    let leads =
        |routing: &Routing, node| routing.shards.iter().filter(|shard| shard.leader_node == node).count();
    let routing =
        settled(&cluster, "even leaders", |routing| (1..=3).all(|node| leads(routing, node) == 2)).await;
    assert_eq!([routing.shards[0].leader_node, routing.shards[1].leader_node], [1, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_zone_holds_a_majority() {
    let mut cluster = Cluster::prepare(options(4, 4)).await;
    for (node, zone) in (1..).zip(["a", "a", "b", "c"]) {
        cluster.node_mut(node).settings.server_args.extend(["--zone".to_owned(), zone.to_owned()]);
    }
    cluster.start_all();
    cluster.create().await;
    let is_spread =
        |routing: &Routing| (0..4).all(|shard| nodes_of(routing, shard).is_superset(&[3, 4].into()));
    let routing = settled(&cluster, "one replica in each zone", is_spread).await;
    assert!(is_even(loads(&routing).into_values().take(2)), "{routing:?}");
    let other = if nodes_of(&routing, 0).contains(&1) { 2 } else { 1 };
    let refused = ctl(&cluster, &format!("shard move 0 --from 3 --to {other}")).await;
    assert!(refused.code == 1 && refused.stderr.contains("majority"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_follows_the_majority() {
    let mut cluster = Cluster::start(options(3, 2)).await;
    let expect = async |cluster: &Cluster, code: i32, is_ready: bool| {
        eventually("health agrees", || async {
            let answer = ctl(cluster, "health").await;
            let grpc = HealthClient::new(cluster.channel(3)).check(HealthCheckRequest::default()).await;
            let serves = grpc.unwrap().into_inner().status() == ServingStatus::Serving;
            let readyz = cluster.node(3).http("/readyz").await;
            let seen = (answer.code, serves, !readyz.contains("leader"));
            if seen == (code, is_ready, is_ready) {
                Ok(())
            } else {
                Err(format!("{seen:?} {answer:?} {readyz}"))
            }
        })
        .await;
    };
    expect(&cluster, 0, true).await;
    cluster.kill(1);
    expect(&cluster, 1, true).await;
    cluster.kill(2);
    expect(&cluster, 3, false).await;
    let named = ctl_ok(&cluster, "status --no-digest").await["cluster"]["meta_leader"].as_u64();
    assert!(named.is_none_or(|node| node == 3), "{named:?} is dead");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_job_removal_spares_a_new_job_of_the_name() {
    use evershard_proto::v1::RemoveJobRequest;
    use evershard_proto::v1::job_service_client::JobServiceClient;

    let cluster = Cluster::with_shards(1).await;
    let client = Trainer::connect(&cluster.endpoints()).await.client;
    client.job("ml", in_step(1)).await.unwrap();
    let first = client.jobs(None).await.unwrap()[0].number;
    client.remove_job("ml").await.unwrap();
    client.job("ml", in_step(1)).await.unwrap();
    let mut late = tonic::Request::new(RemoveJobRequest { name: "ml".into() });
    late.metadata_mut().insert(evershard_proto::JOB_NUMBER_METADATA, first.into());
    JobServiceClient::new(cluster.channel(1)).remove_job(late).await.unwrap();
    assert_eq!(client.jobs(None).await.unwrap().len(), 1);
}
