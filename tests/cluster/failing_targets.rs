//! A bucket's trouble stays with that bucket, and shows in the node's status with its cause.

use std::time::Duration;

use evershard::{CheckpointSchedule, Worker};
use evershard_proto::v1::backup_problem::Kind;
use evershard_test_bucket::{Fault, TestBucket};

use crate::support::checkpoint::Place;
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, Options, eventually};

const ALWAYS: usize = usize::MAX;

fn one_node(bucket: &TestBucket) -> Options {
    Options { nodes: 1, replicas: 1, shards: 1, environment: bucket.environment(), ..Options::default() }
}

/// The worker of a job that makes a checkpoint after every step, and keeps one.
async fn scheduled(trainer: &Trainer, job: &str, place: &Place) -> Worker {
    let job = trainer.client.job(job, in_step(1)).await.unwrap();
    let schedule = CheckpointSchedule { url: place.url.clone(), every_ms: 0, every_steps: 1, keep_last: 1 };
    job.set_checkpoints(schedule).await.unwrap();
    job.worker(0).await.unwrap()
}

async fn train_until(workers: &mut [&mut Worker], within_s: u64, is_done: impl AsyncFn() -> bool) {
    let training = async {
        while !is_done().await {
            for worker in workers.iter_mut() {
                worker.tick(b"").await.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(within_s), training).await.expect("it came about in time");
}

async fn reports(cluster: &Cluster, kind: Kind, cause: &str) -> bool {
    let problems = cluster.status(1).await.unwrap().backup_problems;
    problems.iter().any(|problem| problem.kind() == kind && problem.detail.contains(cause))
}

async fn latest(place: &Place) -> Option<String> {
    place.target.list().await.unwrap().pop().map(|listed| listed.name.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_is_away_is_reported_while_it_is_retried_and_delays_no_other_target() {
    let bucket = TestBucket::start();
    let (away, local) = (Place::in_bucket(&bucket), Place::new());
    let options = one_node(&bucket).arg("--archive", &away.url).arg("--archive-interval-ms", 500);
    let cluster = Cluster::start(options).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let (mut first, mut second) =
        (scheduled(&trainer, "a", &away).await, scheduled(&trainer, "b", &local).await);
    let workers = &mut [&mut first, &mut second];
    train_until(workers, 60, async || latest(&away).await.is_some()).await;
    bucket.fail("PUT", "", Fault::Code(503, "SlowDown"), ALWAYS);
    // Shorter than the 80 s after which the requests themselves fail.
    train_until(workers, 70, async || {
        let is_seen = reports(&cluster, Kind::Schedule, "SlowDown").await
            || reports(&cluster, Kind::Prune, "SlowDown").await;
        is_seen && reports(&cluster, Kind::Archive, "SlowDown").await
    })
    .await;
    let before = latest(&local).await;
    train_until(workers, 30, async || latest(&local).await > before).await;
    bucket.heal();
    train_until(workers, 60, async || cluster.status(1).await.unwrap().backup_problems.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_without_its_permission_is_reported() {
    let bucket = TestBucket::start();
    let (cluster, place) = (Cluster::start(one_node(&bucket)).await, Place::in_bucket(&bucket));
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let mut worker = scheduled(&trainer, "ml", &place).await;
    // As S3 refuses one key of a deletion.
    bucket.fail("POST", "delete", Fault::Code(200, "AccessDenied"), ALWAYS);
    let is_reported = async || reports(&cluster, Kind::Prune, "a permission is missing").await;
    train_until(&mut [&mut worker], 60, is_reported).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_leaves_no_marker() {
    let bucket = TestBucket::start();
    let (mut cluster, place) = (Cluster::start(one_node(&bucket)).await, Place::in_bucket(&bucket));
    let root = place.url.splitn(4, '/').last().unwrap().to_owned();
    let markers = |folder: &str| bucket.names(&format!("{root}/{folder}")).len();
    for (folder, slow) in [("pruning", ("HEAD", "/pruning/")), ("writing", ("PUT", "/files/"))] {
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let mut worker = scheduled(&trainer, "ml", &place).await;
        let before = bucket.failures();
        bucket.fail(slow.0, slow.1, Fault::Silence(Duration::from_secs(2)), 1);
        train_until(&mut [&mut worker], 60, async || bucket.failures() > before && markers(folder) > 0).await;
        assert!(cluster.node_mut(1).stop().success());
        assert_eq!((markers("pruning"), markers("writing")), (0, 0), "stopped while {folder}");
        cluster.restart(1);
        cluster.wait_ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_that_cannot_be_opened_stops_no_node() {
    let bucket = TestBucket::start();
    let mut options = one_node(&bucket).arg("--archive", bucket.url("log"));
    options.environment.push(("AWS_SESSION_TOKEN".into(), "two\nlines".into()));
    let cluster = Cluster::start(options).await;
    eventually("the report", || async {
        reports(&cluster, Kind::Archive, "AWS_SESSION_TOKEN").await.then_some(()).ok_or(String::new())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deltas_cost_equally_few_requests_and_end_at_cold_storage() {
    let bucket = TestBucket::start();
    let (cluster, place) = (Cluster::start(one_node(&bucket)).await, Place::in_bucket(&bucket));
    let table = Trainer::connect(&cluster.endpoints()).await.integers("items", 1).await;
    table.push(&Vec::from_iter(0..5000), &[1.0; 5000]).await.unwrap();
    let mut requests = Vec::new();
    for number in 0..10 {
        table.push(&[number], &[1.0]).await.unwrap();
        let before = bucket.requests();
        let done = place.create(&cluster, 1, &format!("c{number}")).await.unwrap();
        assert_eq!(done.parent.is_empty(), number == 0);
        requests.push(bucket.requests() - before);
    }
    // Which files are probed depends on their times.
    assert!(requests[9] <= requests[2] + 2 && requests[9] <= 25, "{requests:?}");
    let base = place.content("c0").await.shards[0].links[0].runs[0].file().path();
    bucket.fail("GET", &base, Fault::Code(403, "InvalidObjectState"), ALWAYS);
    assert_eq!(place.create(&cluster, 1, "after").await.unwrap().parent, "");
    assert_eq!(place.rows("after", "items").await.len(), 5000);
}
