//! Checkpoints are made while clients push, nodes are killed in the middle of it (also the one that was asked) and the bucket fails now
//! and then: what is listed is whole, what was there stays, and the next one is exact.
//!
//! Not here: a kill at each step of a checkpoint (`checkpoint_killed`), buckets alone (`buckets`).

use std::time::Duration;

use evershard_test_bucket::{Fault, TestBucket};
use tokio::time::{Instant, sleep};

use crate::support::audited::Audited;
use crate::support::checkpoint::Place;
use crate::support::pusher::Load;
use crate::support::{Cluster, Options, eventually, setting};

const ASKED: u64 = 1;

/// `EVERSHARD_TEST_ROUNDS` times (1; `make chaos` more) each node is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_listed_is_whole_though_nodes_die_and_the_bucket_fails() {
    let bucket = TestBucket::start();
    let options = Options { shards: 3, environment: bucket.environment(), ..Options::default() };
    let cluster = Cluster::start(options.quick_elections()).await;
    let place = Place::in_bucket(&bucket);
    let mut run = Audited::over(cluster, Load::small("audit", 8)).await;
    eventually("a checkpoint", || async {
        place.create(&run.cluster, ASKED, "first").await.map_err(|error| error.to_string())
    })
    .await;
    let mut made = vec!["first".to_owned()];
    for round in 0..3 * setting("EVERSHARD_TEST_ROUNDS", 1) as u64 {
        for (method, text) in [("PUT", "/files/"), ("PUT", "/manifests/"), ("GET", "list-type")] {
            bucket.fail(method, text, Fault::Status(503), 2);
            bucket.fail(method, text, Fault::LostAnswer, 1);
        }
        let victim = 1 + round % 3;
        let name = format!("round-{round}");
        let failures = bucket.failures();
        let strike = async {
            // On a busy machine, every kill would otherwise come before the first upload.
            let deadline = Instant::now() + Duration::from_secs(10);
            while round % 2 == 0 && bucket.failures() == failures && Instant::now() < deadline {
                sleep(Duration::from_millis(5)).await;
            }
            sleep(Duration::from_millis(rand::random_range(0..200))).await;
            run.cluster.node(victim).strike();
        };
        let (created, ()) = tokio::join!(place.create(&run.cluster, ASKED, &name), strike);
        eprintln!("node {victim} killed: {:?}", created.as_ref().map(|done| done.bytes_added));
        if created.is_ok() {
            made.push(name);
        }
        run.cluster.kill(victim);
        run.goes_on(5).await;
        run.cluster.restart(victim);
        run.recovers().await;
        bucket.heal();
        let listed = names(&place).await;
        assert!(made.iter().all(|name| listed.contains(name)), "{made:?} were made, {listed:?} are there");
        for name in &listed {
            // Fails unless it is whole.
            place.content(name).await;
        }
    }
    assert!(bucket.failures() > 0, "the bucket did not fail");

    let (cluster, ledger) = run.finish().await;
    eventually("a checkpoint when all is well", || async {
        place.create(&cluster, ASKED, "last").await.map_err(|error| error.to_string())
    })
    .await;
    let rows: Vec<f32> = place.rows("last", "audit").await.into_values().collect();
    ledger.assert_matches(&rows, 1);
}

async fn names(place: &Place) -> Vec<String> {
    place.target.list().await.unwrap().into_iter().map(|listed| listed.name.to_string()).collect()
}
