//! A run's local state outlives its host in a node's memory, and a stale copy never loads.

use std::assert_matches;
use std::time::Duration;

use evershard::{CheckpointOptions, Client, ErrorKind, JobOptions, RestoreOptions};
use evershard_chaos::mirrored_run::{MirroredRun, StartError, state_of};
use evershard_proto::v1::ListMirrorsRequest;
use evershard_proto::v1::mirror_service_client::MirrorServiceClient;
use evershard_proto::v1::peer_link::State;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::support::checkpoint::Place;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually, setting};

const LONG_LEASE: u64 = 600;

async fn connect(cluster: &Cluster) -> Client {
    Trainer::connect(&cluster.endpoints()).await.client
}

async fn start(cluster: &Cluster, lease: u64, gain: u16) -> Result<MirroredRun, StartError> {
    let (client, lease) = (connect(cluster).await, Duration::from_secs(lease));
    MirroredRun::start(&client, &client.job("ml", JobOptions { lease, ..JobOptions::default() }).await?, gain)
        .await
}

async fn holder(cluster: &Cluster, clock: u64) -> u64 {
    let jobs = vec![connect(cluster).await.jobs(None).await.unwrap()[0].number];
    eventually("a node lists the copy", || async {
        for node in cluster.ids() {
            let request = ListMirrorsRequest { jobs: jobs.clone() };
            let listed = MirrorServiceClient::new(cluster.channel(node)).list_mirrors(request).await;
            if listed.is_ok_and(|listed| listed.get_ref().copies.iter().any(|copy| copy.clock == clock)) {
                return Ok(node);
            }
        }
        Err("none does".to_owned())
    })
    .await
}

fn single() -> Options {
    Options { nodes: 1, replicas: 1, shards: 2, ..Options::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_copy_never_loads() {
    let cluster = Cluster::start(single()).await;
    let mut first = start(&cluster, LONG_LEASE, 1).await.unwrap();
    first.step().await.unwrap();
    first.prepare().await.unwrap();
    let mut second = start(&cluster, LONG_LEASE, 10).await.unwrap();
    second.step().await.unwrap();
    let stale = state_of(2.0);
    assert_eq!(first.mirror.put(&first.id, 2, &stale, 2).await.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(first.mirror.store(&first.id, 2, Some(&stale)).await.unwrap_err().kind(), ErrorKind::Fenced);
    // As if it had found that copy on its host.
    second.mirror.store(&first.id, 2, Some(&stale)).await.unwrap();
    assert_eq!(start(&cluster, LONG_LEASE, 100).await.unwrap().value, 11.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_that_waits_for_a_dead_worker_is_complete() {
    let (cluster, place) = (Cluster::start(single()).await, Place::new());
    let mut run = start(&cluster, 4, 1).await.unwrap();
    run.step().await.unwrap();
    drop(run);
    assert_eq!(place.create(&cluster, 1, "a").await.unwrap().incomplete, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_is_lost_with_its_node_is_not_replaced_by_an_older_one() {
    let mut cluster = Cluster::start(single()).await;
    let mut run = start(&cluster, LONG_LEASE, 1).await.unwrap();
    run.step().await.unwrap();
    run.upload().await.unwrap();
    run.step().await.unwrap();
    cluster.kill(1);
    cluster.restart(1);
    assert_matches!(start(&cluster, LONG_LEASE, 2).await, Err(StartError::Lost(2)));
}

/// A node whose meta replica lags is in the same position as one that stops before the tick.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_stores_a_copy_whose_tick_it_has_not_seen() {
    let mut cluster =
        Cluster::start(Options { shards: 2, ..Options::default() }.arg("--stop-wait-seconds", 0)).await;
    let mut run = start(&cluster, LONG_LEASE, 1).await.unwrap();
    run.prepare().await.unwrap();
    let node = holder(&cluster, 1).await;
    cluster.node(node).begin_stop();
    tokio::time::sleep(Duration::from_millis(300)).await;
    run.tick().await.unwrap();
    assert!(cluster.node_mut(node).wait_end().success());
    cluster.restart(node);
    assert_eq!(start(&cluster, LONG_LEASE, 2).await.unwrap().value, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_stores_its_copy_although_the_lease_runs_on() {
    let cluster = Cluster::start(Options { nodes: 4, shards: 1, ..Options::default() }).await;
    let mut run = start(&cluster, LONG_LEASE, 1).await.unwrap();
    run.step().await.unwrap();
    let node = holder(&cluster, 1).await;
    drop(run);
    crate::support::placement::ctl_ok(&cluster, &format!("node drain {node}")).await;
    assert_eq!(start(&cluster, LONG_LEASE, 2).await.unwrap().value, 1.0);
}

/// Training waits for uploads and for a checkpoint's cut, and each call to a frozen node takes seconds to fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_and_checkpoints_do_not_call_a_node_that_is_down() {
    const CALLS: [&str; 2] = ["calling a group's leader", "asking a replica to write its part"];
    let filter = "warn,evershard_server::node::group=trace,evershard_server::control::backup=debug";
    let environment = vec![("EVERSHARD_LOG".to_owned(), filter.to_owned())];
    let cluster = Cluster::start(Options { environment, ..Options::default() }).await;
    let mut run = start(&cluster, LONG_LEASE, 1).await.unwrap();
    run.step().await.unwrap();
    let mut others = cluster.ids();
    let holder = holder(&cluster, 1).await;
    let frozen = others.remove(usize::from(holder == 1));
    // The holder remembers it as the leader of each shard.
    for shard in cluster.shards() {
        cluster.transfer(shard, frozen).await;
    }
    run.upload().await.unwrap();

    cluster.node(frozen).freeze();
    for node in &others {
        eventually("the others have replaced the frozen node", || async {
            let routing = cluster.routing(*node).await.ok_or("no routing table")?;
            let links = cluster.status(*node).await.ok_or("no status")?.links;
            let is_down = links.iter().any(|link| link.node == frozen && link.state() == State::Cut);
            let mut leaders =
                routing.shards.iter().map(|it| it.leader_node).chain([routing.meta_leader_node]);
            let is_replaced = is_down && leaders.all(|leader| others.contains(&leader));
            is_replaced.then_some(()).ok_or(format!("{links:?}, {routing:?}"))
        })
        .await;
    }
    // The two followers of each shard take turns as its writer.
    for shard in cluster.shards() {
        cluster.transfer(shard, holder).await;
    }
    let calls_to = |callee: u64| {
        let address = cluster.node(callee).address();
        let read = |node: &u64| std::fs::read_to_string(cluster.node(*node).log()).unwrap();
        let logs = String::from_iter(others.iter().map(read));
        CALLS.map(|call| logs.matches(&format!("{call} address={address} ")).count())
    };
    let before = calls_to(frozen);
    run.step().await.unwrap();
    run.upload().await.unwrap();
    assert_eq!(Place::new().create(&cluster, holder, "a").await.unwrap().incomplete, [""; 0]);
    assert_eq!(calls_to(frozen), before);
    let logged = Vec::from_iter(others.iter().map(|node| calls_to(*node)));
    assert!((0..CALLS.len()).all(|call| logged.iter().any(|counts| counts[call] > 0)), "{logged:?}");
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The node that takes the copies dies at this point.
    Crash(&'static str),
    /// That node is stopped after the host is lost.
    Stop,
    OtherNodeKilled,
    Restore,
}

/// Each fault ends with the loss of the host, before or after the next copy, and each lost worker wakes up later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn a_run_continues_through_faults_at_every_point() {
    let mut random = StdRng::seed_from_u64(setting("EVERSHARD_TEST_SEED", 1) as u64);
    let mut faults = Vec::from(["received", "rows_written", "recorded"].map(Fault::Crash));
    faults.extend([Fault::Stop, Fault::OtherNodeKilled, Fault::Restore]);
    faults.shuffle(&mut random);
    let options = Options { shards: 2, ..Options::default() }.arg("--stop-wait-seconds", 0);
    let (mut cluster, place) = (Cluster::start(options).await, Place::new());
    let (mut run, mut zombies) = (start(&cluster, LONG_LEASE, 1).await.unwrap(), Vec::<MirroredRun>::new());
    for (gain, fault) in (2..).zip(faults) {
        run.step().await.unwrap();
        let (node, mut saved) = (holder(&cluster, run.worker.clock()).await, None);
        if let Fault::Crash(point) = fault {
            cluster.kill(node);
            cluster.node_mut(node).start(Some(&format!("mirror::{point}=kill@1")));
            cluster.wait_ready().await;
            assert!(!run.mirror.holds(run.worker.clock()).await);
            run.step().await.unwrap();
            run.upload().await.unwrap();
            cluster.node_mut(node).wait_end();
            cluster.restart(node);
        } else if let Fault::Restore = fault {
            run.upload().await.unwrap();
            connect(&cluster).await.checkpoint(&place.url, "a", CheckpointOptions::default()).await.unwrap();
            saved = Some((run.worker.clock(), run.value));
            run.step().await.unwrap();
        }
        if random.random() {
            run.prepare().await.unwrap();
        }
        for zombie in &zombies {
            assert!(zombie.mirror.put(&zombie.id, run.worker.clock(), &state_of(-1.0), 2).await.is_err());
        }
        match fault {
            Fault::Crash(_) => {}
            Fault::Stop => assert!(cluster.node_mut(node).stop().success()),
            Fault::OtherNodeKilled => cluster.kill(node % 3 + 1),
            Fault::Restore => drop(
                connect(&cluster).await.restore(&place.url, "a", RestoreOptions::default()).await.unwrap(),
            ),
        }
        let next =
            start(&cluster, LONG_LEASE, gain).await.unwrap_or_else(|error| panic!("{fault:?}: {error}"));
        assert_eq!(
            (next.worker.clock(), next.value),
            saved.unwrap_or((run.worker.clock(), run.value)),
            "{fault:?}"
        );
        zombies.push(std::mem::replace(&mut run, next));
        for node in cluster.ids() {
            if !cluster.node(node).is_running() {
                cluster.restart(node);
            }
        }
        cluster.wait_ready().await;
    }
}
