//! Shards that were cut in vain: another node led the meta group meanwhile, a worker joined, another checkpoint's base came first. Another moment is
//! looked for, and the checkpoint that is made then is exact.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use evershard::{Job, JobOptions, Worker};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::node_service_client::NodeServiceClient;
use evershard_proto::v1::{CreateCheckpointRequest, ProposeRequest};
use tokio::time::timeout;

use crate::support::checkpoint::Place;
use crate::support::gate::Gate;
use crate::support::trainer::{Table, Trainer, in_step};
use crate::support::{Cluster, Options, PATIENCE, eventually};

const DIM: usize = 2;
const ROWS: u64 = 100;
const NAME: &str = "day-1";
/// Its disk counts as full: it leads nothing that another can lead. So what one of the other two lets go of, the other takes.
const WITNESS: u64 = 3;

/// Nobody passes it between the last look at whether all jobs are held and the first cut.
fn gate(place: &Place) -> Gate {
    Gate::new(place.home.path(), "checkpoint::held")
}

/// One node, so that it is the one that makes checkpoints.
async fn alone(held: &Gate) -> Cluster {
    let environment = vec![Gate::environment(&[held])];
    Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, environment, ..Options::default() }).await
}

/// Three nodes, the one that leads the meta group, and another that can.
async fn two_leaders(gate: &Gate) -> (Cluster, u64, u64) {
    let environment = vec![Gate::environment(&[gate])];
    let mut cluster = Cluster::prepare(Options { shards: 2, environment, ..Options::default() }).await;
    let full = ["--disk-low-water-bytes".to_owned(), (1_u64 << 60).to_string()];
    cluster.node_mut(WITNESS).settings.server_args.extend(full);
    cluster.start_all();
    cluster.create().await;
    cluster.wait_ready().await;
    let first = eventually("one of two leads the meta group", || async {
        match cluster.routing(WITNESS).await.map(|routing| routing.meta_leader_node) {
            Some(node @ (1 | 2)) => Ok(node),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let second = 3 - first;
    // Pushes go on while the first stands still, and parts are written by the others.
    for shard in cluster.shards() {
        cluster.transfer(shard, second).await;
    }
    (cluster, first, second)
}

/// A table, and a job whose worker waits for nobody.
async fn prepared(cluster: &Cluster) -> (Table, Job) {
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let options = JobOptions { staleness: None, ..in_step(1) };
    (table, trainer.client.job("ml", options).await.unwrap())
}

/// Adds 1 to every row: once a step.
async fn push(worker: &Worker, table: &Table) {
    let ids: Vec<u64> = (0..ROWS).collect();
    worker.push(&table.table, &ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
}

/// Whole steps, until one ends after `is_over`.
async fn steps(worker: &mut Worker, table: &Table, is_over: &AtomicBool) {
    loop {
        push(worker, table).await;
        worker.tick(b"").await.unwrap();
        if is_over.load(Ordering::SeqCst) {
            return;
        }
    }
}

/// Makes the checkpoint, however long the test keeps it waiting.
async fn create(cluster: &Cluster, node: u64, place: &Place, is_made: &AtomicBool) {
    let request = CreateCheckpointRequest { hold_within_ms: 3_600_000, ..place.request(NAME) };
    let mut client = CheckpointServiceClient::new(cluster.channel(node));
    let mut events = client.create_checkpoint(request).await.unwrap().into_inner();
    while events.message().await.unwrap().is_some() {}
    is_made.store(true, Ordering::SeqCst);
}

/// Waits until the first cuts are thrown away, for this reason; or believed, and then the checkpoint shows it.
async fn judged(cluster: &Cluster, node: u64, place: &Place, why: &str) {
    eventually(why, || async {
        let is_judged = cluster.node(node).log_contains(why) || place.files("manifests") > 0;
        if is_judged { Ok(()) } else { Err("the cuts are neither thrown away nor believed".to_owned()) }
    })
    .await;
}

/// Every row has one push for each step that the job's worker has done.
async fn assert_exact(place: &Place) {
    let content = place.content(NAME).await;
    let steps = content.jobs[0].workers[0].clock;
    let rows = place.rows(NAME, "items").await;
    assert!(
        steps > 0 && rows.len() as u64 == ROWS && rows.values().all(|value| *value == steps as f32),
        "broken promise: the worker had done {steps} steps, and rows have {:?} pushes",
        rows.values().next()
    );
}

/// Waits until a node leads the meta group and every shard.
async fn leads(cluster: &Cluster, node: u64) {
    eventually(&format!("node {node} leads everything"), || async {
        match cluster.status(node).await {
            Some(status) if status.replicas.iter().all(|replica| replica.role == "leader") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// What holds workers is the memory of the node that leads. While it stands still another leads, which knows of no hold; and then it leads again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_another_leader_let_go_is_not_taken_for_held() {
    let place = Place::new();
    let held = gate(&place);
    let (cluster, first, second) = two_leaders(&held).await;
    let (table, job) = prepared(&cluster).await;
    let mut worker = job.worker(0).await.unwrap();

    held.close();
    let (is_held, is_made) = (AtomicBool::new(false), AtomicBool::new(false));
    let meanwhile = async {
        let moves = async {
            held.reached().await;
            is_held.store(true, Ordering::SeqCst);
            cluster.node(first).freeze();
            leads(&cluster, second).await;
        };
        // The tick at which it is held is answered by the second.
        tokio::join!(moves, steps(&mut worker, &table, &is_held));
        push(&worker, &table).await;
        cluster.node(first).thaw();
        cluster.wait_caught_up().await;
        cluster.node(second).freeze();
        leads(&cluster, first).await;
        cluster.node(second).thaw();
        cluster.wait_ready().await;
        // The shards are cut in the middle of a step, and nothing that the meta group has recorded tells of it.
        held.open();
        judged(&cluster, first, &place, "another node led the meta group meanwhile").await;
        worker.tick(b"").await.unwrap();
        steps(&mut worker, &table, &is_made).await;
    };
    let all = async { tokio::join!(create(&cluster, first, &place, &is_made), meanwhile) };
    timeout(5 * PATIENCE, all).await.expect("a hang");
    assert_exact(&place).await;
}

/// As above, and it is to confirm its cuts while another leads: it waits until it leads again, and the call goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_leads_again_after_a_moment_makes_the_checkpoint() {
    let place = Place::new();
    let cut = Gate::new(place.home.path(), "checkpoint::cut");
    let (cluster, first, second) = two_leaders(&cut).await;
    let (table, job) = prepared(&cluster).await;
    let mut worker = job.worker(0).await.unwrap();

    cut.close();
    let (is_cut, is_made) = (AtomicBool::new(false), AtomicBool::new(false));
    let meanwhile = async {
        let moves = async {
            cut.reached().await;
            is_cut.store(true, Ordering::SeqCst);
            cluster.node(first).freeze();
            leads(&cluster, second).await;
        };
        tokio::join!(moves, steps(&mut worker, &table, &is_cut));
        push(&worker, &table).await;
        cluster.node(first).thaw();
        cluster.wait_caught_up().await;
        cut.open();
        judged(&cluster, first, &place, "another node led the meta group meanwhile").await;
        cluster.node(second).freeze();
        leads(&cluster, first).await;
        cluster.node(second).thaw();
        worker.tick(b"").await.unwrap();
        steps(&mut worker, &table, &is_made).await;
    };
    let all = async { tokio::join!(create(&cluster, first, &place, &is_made), meanwhile) };
    timeout(5 * PATIENCE, all).await.expect("a hang");
    assert_exact(&place).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_joins_when_all_are_held_is_neither_ahead_nor_behind() {
    let place = Place::new();
    let held = gate(&place);
    let cluster = alone(&held).await;
    let (table, job) = prepared(&cluster).await;
    held.close();
    let is_made = AtomicBool::new(false);
    let meanwhile = async {
        // Nobody has the rank: there is nobody to be waited for.
        held.reached().await;
        let mut worker = job.worker(0).await.unwrap();
        push(&worker, &table).await;
        held.open();
        judged(&cluster, 1, &place, "a worker advanced, wrote, joined or left during the cut").await;
        worker.tick(b"").await.unwrap();
        steps(&mut worker, &table, &is_made).await;
    };
    let all = async { tokio::join!(create(&cluster, 1, &place, &is_made), meanwhile) };
    timeout(5 * PATIENCE, all).await.expect("a hang");
    assert_exact(&place).await;
}

/// Whoever writes a part says upon which cuts it can build, and then a shard is cut by another checkpoint, to another target: what was removed
/// before that is not remembered any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_that_another_cut_first_makes_this_one_a_base() {
    let place = Place::new();
    let held = gate(&place);
    let cluster = alone(&held).await;
    let (table, _) = prepared(&cluster).await;
    let ids: Vec<u64> = (0..ROWS).collect();
    table.push(&ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
    place.create(&cluster, 1, NAME).await.unwrap();
    table.table.remove(&ids[..10]).await.unwrap();

    held.close();
    let meanwhile = async {
        held.reached().await;
        let routing = cluster.routing(1).await.unwrap();
        let other = ProposeRequest {
            cluster_id: routing.cluster_id,
            group: routing.shards[0].group,
            command: ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode(),
        };
        NodeServiceClient::new(cluster.channel(1)).propose(other).await.unwrap();
        held.open();
    };
    let (made, ()) = tokio::join!(place.create(&cluster, 1, "day-2"), meanwhile);
    let made = made.unwrap();
    assert!(made.parent.is_empty() && made.shards.iter().all(|shard| shard.above == 0), "{made:?}");
    let expected: BTreeMap<u64, f32> = ids[10..].iter().map(|id| (*id, 1.0)).collect();
    assert_eq!(place.rows("day-2", "items").await, expected, "broken promise");
    // Nobody came first: the next one builds upon it.
    table.table.remove(&ids[10..20]).await.unwrap();
    assert_eq!(place.create(&cluster, 1, "day-3").await.unwrap().parent, "day-2");
    let expected: BTreeMap<u64, f32> = ids[20..].iter().map(|id| (*id, 1.0)).collect();
    assert_eq!(place.rows("day-3", "items").await, expected, "broken promise");
}
