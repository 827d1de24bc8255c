//! Shards are split while clients push.

use evershard_proto::v1::OpenSessionRequest;
use evershard_proto::v1::change_placement_request::Change;

use crate::support::audited::Audited;
use crate::support::placement::{ask, ctl_ok, settled};
use crate::support::pusher::Load;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

fn one_shard() -> Options {
    Options { shards: 1, ..Options::default() }.quick_elections()
}

fn busy() -> Load {
    Load { ids: 20_000, rows_a_push: 200, pause: std::time::Duration::ZERO, ..Load::small("audit", 8) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_stay_exactly_once_through_repeated_splits() {
    let mut run = Audited::over(Cluster::start(one_shard()).await, busy()).await;
    for shard in [0, 1, 0] {
        ctl_ok(&run.cluster, &format!("shard split {shard}")).await;
        run.goes_on(5).await;
    }
    run.cluster.options.shards = 4;
    run.cluster.kill_all();
    run.cluster.start_all();
    run.finish_moved().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growing_table_is_split_by_itself() {
    const DIM: usize = 250;
    let cluster = Cluster::start(one_shard().arg("--split-above-bytes", "1MiB")).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("items", DIM).await;
    let ids: Vec<u64> = (0..3000).collect();
    let rows: Vec<f32> = (0..ids.len() * DIM).map(|at| at as f32).collect();
    table.set(&ids, &rows).await.unwrap();
    settled(&cluster, "four shards of 750 KiB", |routing| routing.shards.len() == 4).await;
    assert!(table.pull(&ids).await.unwrap() == rows, "rows changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_split_under_a_client_that_cannot_follow() {
    let cluster = Cluster::start(one_shard()).await;
    let open = OpenSessionRequest { nonce: vec![1; 16].into(), ..Default::default() };
    cluster.admin(1).open_session(open).await.unwrap();
    eventually("the refusal", || async {
        let refusal = ask(&cluster, Some(Change::Split(cluster.first_group().await))).await;
        refusal.err().filter(|why| why.contains("cannot follow")).ok_or_else(|| "not refused".to_owned())
    })
    .await;
}

#[cfg(feature = "failpoints")]
mod crashes {
    use super::*;
    use crate::support::placement::change;

    /// Node 1 leads the shard and has the failpoint.
    async fn start(failpoint: &str) -> Audited {
        let mut cluster = Cluster::prepare(Options { shards: 1, ..Options::default() }).await;
        for id in cluster.ids() {
            cluster.node_mut(id).start((id == 1).then_some(failpoint));
        }
        cluster.create().await;
        cluster.wait_ready().await;
        let run = Audited::over(cluster, busy()).await;
        run.lead(1).await;
        run
    }

    /// A split waits at the point for as long as the file exists.
    async fn held_at(point: &str, hold: &std::path::Path) -> Audited {
        std::fs::write(hold, "").unwrap();
        start(&format!("split::{point}=hang@{}", hold.display())).await
    }

    async fn split_until_held(run: &Audited, hold: &std::path::Path) {
        change(&run.cluster, Change::Split(run.cluster.first_group().await)).await;
        let waits =
            || async { hold.with_extension("waits").exists().then_some(()).ok_or("not yet".to_owned()) };
        eventually("the split reaches the point", waits).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cancelled_split_thaws_the_shard() {
        let home = tempfile::tempdir().unwrap();
        let hold = home.path().join("hold");
        let run = held_at("before_finish", &hold).await;
        split_until_held(&run, &hold).await;
        change(&run.cluster, Change::CancelSplit(run.cluster.first_group().await)).await;
        std::fs::remove_file(&hold).unwrap();
        run.goes_on(10).await;
        settled(&run.cluster, "one shard", |routing| routing.shards.len() == 1).await;
        run.finish_moved().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_changes_during_the_copy_reaches_the_halves() {
        let home = tempfile::tempdir().unwrap();
        let hold = home.path().join("hold");
        let mut run = held_at("after_first_round", &hold).await;
        let trainer = Trainer::connect(&run.cluster.endpoints()).await;
        let ids: Vec<u64> = (0..100).collect();
        let thinned = trainer.integers("thinned", 1).await;
        thinned.set(&ids, &[7.0; 100]).await.unwrap();
        split_until_held(&run, &hold).await;
        thinned.table.remove(&ids[..50]).await.unwrap();
        let new = trainer.integers("new", 1).await;
        new.set(&ids, &[3.0; 100]).await.unwrap();
        std::fs::remove_file(&hold).unwrap();
        settled(&run.cluster, "the split", |routing| routing.shards.len() == 2).await;
        assert_eq!(thinned.pull(&ids).await.unwrap(), [[0.0; 50], [7.0; 50]].concat());
        assert_eq!(new.pull(&ids).await.unwrap(), [3.0; 100]);
        run.cluster.options.shards = 2;
        run.finish_moved().await;
    }
}
