//! Tombstones are not kept forever for an incremental checkpoint that never comes.

use crate::support::checkpoint::Place;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

const ROWS: u64 = 150_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstones_are_released_when_they_outnumber_the_rows() {
    let options = Options { shards: 1, ..Options::default() }.arg("--eviction-interval-ms", 100);
    let (cluster, place) = (Cluster::start(options).await, Place::new());
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    table.set(&[0, 1], &[1.0, 2.0]).await.unwrap();
    place.create(&cluster, 1, "first").await.unwrap();

    let ids = Vec::from_iter(1..ROWS);
    table.set(&ids, &vec![3.0; ids.len()]).await.unwrap();
    table.table.remove(&ids).await.unwrap();
    eventually("the release", || async {
        let has_released = |node| cluster.node(node).log_contains("releasing tombstones");
        if (1..=3).any(has_released) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;

    place.create(&cluster, 1, "second").await.unwrap();
    assert_eq!(place.content("second").await.shards[0].links.len(), 1, "a base");
    assert_eq!(Vec::from_iter(place.rows("second", "t").await), [(0, 1.0)]);
}
