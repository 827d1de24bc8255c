//! A BSP job trains while the cluster doubles its shards and loses every node that it began with.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::task::JoinSet;

use crate::summed_steps::{IDS, WORKERS, tables, train};
use crate::support::placement::{ctl, ctl_ok, is_even, loads, settled};
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, Options, eventually};

/// Workers that connect once, and train until they have made `limit` steps.
struct Training {
    tables: [evershard::Table; 2],
    workers: JoinSet<()>,
    steps: Arc<AtomicU64>,
    limit: Arc<AtomicU64>,
}

impl Training {
    async fn start(cluster: &Cluster, limit: u64) -> Self {
        let (steps, limit) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(limit)));
        let all = tables(&Trainer::connect(&cluster.endpoints()).await).await;
        let mut workers = JoinSet::new();
        for rank in 0..WORKERS {
            let trainer = Trainer::connect(&cluster.endpoints()).await;
            let (own, steps, limit) = (tables(&trainer).await, steps.clone(), limit.clone());
            let mut worker =
                trainer.client.job("ml", in_step(WORKERS)).await.unwrap().worker(rank).await.unwrap();
            workers.spawn(async move {
                for step in (0..).take_while(|step| *step < limit.load(Ordering::SeqCst)) {
                    train(&mut worker, &own, step..step + 1).await;
                    steps.fetch_max(step + 1, Ordering::SeqCst);
                }
                worker.leave().await.unwrap();
            });
        }
        Training { tables: all, workers, steps, limit }
    }

    async fn goes_on(&mut self) {
        let target = self.steps.load(Ordering::SeqCst) + 5;
        let has_stepped =
            || async { (self.steps.load(Ordering::SeqCst) >= target).then_some(()).ok_or(String::new()) };
        eventually("five more steps", has_stepped).await;
        assert!(self.workers.try_join_next().is_none(), "a worker ended");
    }

    async fn bits(self) -> Vec<u32> {
        self.workers.join_all().await;
        let mut bits = Vec::new();
        for table in &self.tables {
            bits.extend(table.pull_vec(&Vec::from_iter(0..IDS)).await.unwrap().into_iter().map(f32::to_bits));
        }
        bits
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn training_outlives_every_original_node_bit_for_bit() {
    let options =
        Options::default().quick_elections().arg("--auto-balance", true).arg("--replace-after-seconds", 1);
    let mut cluster = Cluster::start(options).await;
    let mut training = Training::start(&cluster, u64::MAX).await;
    training.goes_on().await;
    cluster.add_node();
    cluster.add_node();
    settled(&cluster, "five nodes", |routing| routing.nodes.len() == 5).await;
    for shard in 0..4 {
        // The balancer may move the shard at any time, and a split is refused meanwhile.
        eventually("the split is accepted", || async {
            let answer = ctl(&cluster, &format!("shard split {shard}")).await;
            assert!(answer.code == 0 || answer.stderr.contains("is moving"), "{answer:?}");
            if answer.code == 0 { Ok(()) } else { Err(answer.stderr) }
        })
        .await;
        settled(&cluster, "the split", |_| true).await;
    }
    for original in 1..=3 {
        cluster.kill(original);
        std::fs::remove_dir_all(cluster.node(original).data()).unwrap();
        let new = cluster.add_node();
        let is_repaired = |routing: &_| loads(routing)[&original] == 0 && loads(routing).contains_key(&new);
        settled(&cluster, "the repair", is_repaired).await;
        ctl_ok(&cluster, &format!("node remove {original} --yes")).await;
        training.goes_on().await;
    }
    let routing = settled(&cluster, "balance", |routing| is_even(loads(routing).into_values())).await;
    assert_eq!((routing.shards.len(), Vec::from_iter(loads(&routing).into_keys())), (8, vec![4, 5, 6, 7, 8]));
    let steps = training.steps.load(Ordering::SeqCst) + 20;
    training.limit.store(steps, Ordering::SeqCst);
    let disturbed = training.bits().await;
    drop(cluster);

    let calm = Cluster::start(Options { nodes: 1, replicas: 1, ..Options::default() }).await;
    assert_eq!(disturbed, Training::start(&calm, steps).await.bits().await, "after {steps} steps");
}
