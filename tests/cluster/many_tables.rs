//! Many small tables on many shards take no memory mappings of their own, and count toward the memory budget.

use crate::support::metrics::metric;
use crate::support::trainer::{Trainer, integers};
use crate::support::{Cluster, Options, eventually};

const SHARDS: u32 = 16;

fn options() -> Options {
    Options { nodes: 1, replicas: 1, shards: SHARDS, ..Options::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_tables_share_memory_mappings() {
    const TABLES: usize = 100;
    let cluster = Cluster::start(options()).await;
    let maps = format!("/proc/{}/maps", cluster.node(1).pid());
    let mappings = || std::fs::read_to_string(&maps).unwrap().lines().count();
    let (trainer, before) = (Trainer::connect(&cluster.endpoints()).await, mappings());
    let ids = Vec::from_iter(0..200);
    for number in 0..TABLES {
        trainer.integers(&format!("t{number}"), 1).await.push(&ids, &[1.0; 200]).await.unwrap();
    }
    let added = mappings().saturating_sub(before);
    assert!(added < TABLES * SHARDS as usize / 4, "{added} mappings");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_that_do_not_fit_the_budget_are_refused() {
    let cluster = Cluster::start(Options { shards: 128, ..options() }.arg("--memory-budget", "16MiB")).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    for number in 0..64 {
        trainer.integers(&format!("t{number}"), 1).await;
    }
    let refusal = trainer.client.create_table(integers("more", 1)).await.unwrap_err();
    assert!(refusal.to_string().contains("memory_budget"), "{refusal}");
    eventually("the empty tables are counted", || async {
        let used = metric(&cluster, 1, "evershard_memory_used_bytes").await;
        if used >= f64::from(8 << 20) { Ok(()) } else { Err(format!("{used} bytes")) }
    })
    .await;
    trainer.integers("t0", 1).await.push(&[1], &[1.0]).await.unwrap();
    trainer.client.drop_table("t1").await.unwrap();
    trainer.integers("more", 1).await;
}
