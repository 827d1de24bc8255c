//! Checkpoints of a real cluster where the target is the trouble: in a bucket that fails now and then, on a disk that is full, on one that
//! may not be written to. What cannot be written is no checkpoint, and the one before it stays the latest.

use std::process::Command;

use evershard_proto::v1::RestoreCheckpointRequest;
use evershard_test_bucket::{Fault, TestBucket};

use crate::support::checkpoint::{Place, restore};
use crate::support::small_disk::SmallDisk;
use crate::support::trainer::{Table, Trainer};
use crate::support::{Cluster, Options};

const DIM: usize = 8;
const MIB: u64 = 1 << 20;

async fn push(table: &Table, ids: std::ops::Range<u64>) {
    let ids: Vec<u64> = ids.collect();
    table.push(&ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
}

async fn names(place: &Place) -> Vec<String> {
    place.target.list().await.unwrap().into_iter().map(|listed| listed.name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_takes_checkpoints_and_gives_them_back() {
    let bucket = TestBucket::start();
    let options = Options { shards: 4, environment: bucket.environment(), ..Options::default() };
    let cluster = Cluster::start(options).await;
    let place = Place::in_bucket(&bucket);
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, 0..5000).await;
    for (method, text) in
        [("PUT", "/files/"), ("PUT", "/manifests/"), ("HEAD", "/writing/"), ("GET", "list-type")]
    {
        bucket.fail(method, text, Fault::Status(503), 2);
        bucket.fail(method, text, Fault::LostAnswer, 1);
    }
    place.create(&cluster, 1, "base").await.unwrap();
    assert_eq!(bucket.failures(), 12, "and nobody noticed");
    push(&table, 4000..6000).await;
    let delta = place.create(&cluster, 2, "delta").await.unwrap();
    assert!(delta.parent == "base" && delta.bytes_added < delta.bytes_total);
    assert_eq!(place.rows("base", "items").await.len(), 5000);
    let rows = place.rows("delta", "items").await;
    assert_eq!((rows.len(), rows[&3999], rows[&4000], rows[&5999]), (6000, 1.0, 2.0, 1.0));

    push(&table, 0..6000).await;
    bucket.fail("GET", "/files/", Fault::CutAnswer, 3);
    let request =
        RestoreCheckpointRequest { url: place.url.clone(), name: "delta".into(), ..Default::default() };
    let (_, done) = restore(&cluster, 3, request).await.unwrap();
    assert_eq!(done.expect("done").tables[0].rows, 6000);
    cluster.wait_ready().await;
    let table = Trainer::connect(&cluster.endpoints()).await.table("items").await;
    assert_eq!(table.pull(&[3999, 4000]).await.unwrap()[DIM - 1..=DIM], [1.0, 2.0]);
    for node in cluster.ids() {
        for secret in bucket.secrets() {
            assert!(!cluster.node(node).log_contains(secret), "node {node} has logged a credential");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_or_read_only_target_keeps_the_previous_checkpoint() {
    let place = Place::new();
    let directory = place.home.path().join("ckpt");
    let Some(disk) = SmallDisk::mount(&directory, 8 * MIB, 4000) else { return };
    let cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, 0..20_000).await;
    place.create(&cluster, 1, "first").await.unwrap();

    // Room for some of the files, and not for all.
    push(&table, 0..30_000).await;
    disk.fill(MIB);
    let error = place.create(&cluster, 1, "full").await.unwrap_err();
    assert!(error.message().contains("cannot write files/"), "{error}");
    assert!(error.message().contains("No space left"), "{error}");
    assert_eq!(names(&place).await, ["first"]);
    assert_eq!(place.rows("first", "items").await.len(), 20_000, "it is whole");
    assert_eq!(place.files("writing"), 0, "nobody waits for who gave up");

    let remount = |how: &str| {
        let done = Command::new("mount").args(["-o", &format!("remount,{how}")]).arg(&directory).status();
        assert!(done.unwrap().success());
    };
    disk.empty();
    remount("ro");
    let error = place.create(&cluster, 2, "read-only").await.unwrap_err();
    assert!(error.message().contains("cannot write writing/"), "{error}");
    assert!(error.message().contains("Read-only file system"), "{error}");
    assert_eq!(names(&place).await, ["first"]);

    remount("rw");
    place.create(&cluster, 1, "second").await.unwrap();
    assert_eq!(place.rows("second", "items").await.len(), 30_000);
    crate::checkpoints::keep_newest(&place, 1).await;
    let needed = place.content("second").await.files().len();
    assert_eq!(
        (names(&place).await, place.files("files")),
        (vec!["second".to_owned()], needed),
        "no leftovers"
    );
}
