//! Many small tables on many shards take no memory mappings of their own, and count toward the memory budget. They
//! share pull requests.

use evershard::CachedRows;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_different_ages_are_refreshed_together_from_memory_and_disk() {
    // The last two tables take three times the budget.
    const SHAPES: [(usize, u64); 4] = [(3, 100), (1, 100), (2048, 3000), (1000, 6000)];
    let options =
        Options { shards: 3, ..options() }.arg("--memory-budget", "16MiB").arg("--flush-interval-ms", 50);
    let cluster = Cluster::start(options).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let (mut tables, mut copies) = (Vec::new(), Vec::new());
    for (number, (dim, rows)) in SHAPES.into_iter().enumerate() {
        let (table, ids) = (trainer.integers(&format!("t{number}"), dim).await, Vec::from_iter(0..rows));
        let values = Vec::from_iter(ids.iter().flat_map(|id| std::iter::repeat_n(*id as f32, dim)));
        table.set(&ids, &values).await.unwrap();
        copies.push(CachedRows::new(
            table.table.clone(),
            ids.into_iter().step_by(rows as usize / 50).collect(),
        ));
        tables.push((table, values));
    }
    let cold_rows = async || metric(&cluster, 1, "evershard_pull_cold_rows_total").await;
    assert_eq!(CachedRows::refresh_all(&mut Vec::from_iter(&mut copies)).await.unwrap(), 200);
    assert!(cold_rows().await > 0.0);

    for ((table, values), (dim, _)) in tables.iter_mut().zip(SHAPES) {
        values[..dim].fill(7.0);
        table.set(&[0], &values[..dim]).await.unwrap();
    }
    // The first copy is now newer than the others.
    assert_eq!(copies[0].refresh().await.unwrap(), 1);
    assert_eq!(CachedRows::refresh_all(&mut Vec::from_iter(&mut copies)).await.unwrap(), 3);
    for ((copy, (_, values)), (dim, rows)) in copies.iter().zip(&tables).zip(SHAPES) {
        assert!(copy.rows().chunks(dim).eq(values.chunks(dim).step_by(rows as usize / 50)), "dim {dim}");
    }
}
