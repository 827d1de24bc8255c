//! A run's recovery points have only its own tables, undo no restore, and go with it. A discarded run comes back whole.

use std::time::Duration;

use evershard::local_state::LocalStates;
use evershard::runs::{self, SwapRunRequest};
use evershard::{Client, ClientOptions, Credentials, JobOptions, RestoreOptions, definition};
use evershard_chaos::mirrored_run::MirroredRun;

use crate::support::checkpoint::Place;
use crate::support::gate::Gate;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

async fn start_cluster(target: &tempfile::TempDir) -> Cluster {
    let options = Options { nodes: 1, replicas: 1, shards: 2, ..Options::default() };
    Cluster::start(options.arg("--checkpoint-target", format!("file://{}", target.path().display()))).await
}

async fn start(client: &Client, gain: u16) -> MirroredRun {
    let job = client
        .job("ml", JobOptions { lease: Duration::from_mins(10), ..JobOptions::default() })
        .await
        .unwrap();
    MirroredRun::start(client, &job, gain).await.unwrap()
}

/// A run at its first step, with a recovery point.
async fn saved_run(client: &Client) -> MirroredRun {
    let mut run = start(client, 1).await;
    run.step().await.unwrap();
    eventually("a recovery point", || async {
        run.keep_recovery_points().await.unwrap().then_some(()).ok_or("none".to_owned())
    })
    .await;
    run
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_costs_only_the_runs_tables_and_goes_with_the_run() {
    let target = tempfile::tempdir().unwrap();
    let cluster = start_cluster(&target).await;
    let other = Trainer::connect(&cluster.endpoints()).await;
    let ids = Vec::from_iter(0..40_000);
    let values = Vec::from_iter((0..40_000 * 16).map(|at| (at as f32).sqrt()));
    other.integers("large", 16).await.set(&ids, &values).await.unwrap();
    // A checkpoint of the namespace would wait for this worker's tick.
    let stuck =
        other.client.job("stuck", JobOptions { staleness: None, ..JobOptions::default() }).await.unwrap();
    let _stuck = stuck.worker(0).await.unwrap();

    let client = Trainer::connect(&cluster.endpoints()).await.client;
    let run = saved_run(&client).await;
    let last = runs::list_kept(&client).await.unwrap().recovery_points[0].last.clone().unwrap();
    assert_eq!((last.step, last.tables.len()), (1, 2));
    assert!((1..1 << 20).contains(&last.bytes), "{last:?}");

    run.worker.leave().await.unwrap();
    client.remove_job("ml").await.unwrap();
    eventually("an empty target", || async {
        let left = Vec::from_iter(std::fs::read_dir(target.path()).unwrap());
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_does_not_undo_the_restore_of_its_table() {
    let target = tempfile::tempdir().unwrap();
    let place = Place::new();
    let cluster = start_cluster(&target).await;
    let operator = Trainer::connect(&cluster.endpoints()).await.client;
    let mut run = saved_run(&Trainer::connect(&cluster.endpoints()).await.client).await;
    operator.checkpoint(&place.url, "chosen", Default::default()).await.unwrap();
    run.step_without_mirror().await.unwrap();
    drop(run);
    let worker = operator
        .job("ml", JobOptions { lease: Duration::from_mins(10), ..JobOptions::default() })
        .await
        .unwrap()
        .worker(0)
        .await
        .unwrap();
    operator
        .restore(
            &place.url,
            "chosen",
            RestoreOptions { tables: vec!["ml".into()], ..RestoreOptions::default() },
        )
        .await
        .unwrap();

    let states = LocalStates::of(&worker);
    let refused = states.restore_job(vec!["ml".into()], true).await.unwrap_err();
    assert!(refused.to_string().contains("an operator has restored table"), "{refused}");
    assert_eq!(states.restore_job(vec!["ml".into()], false).await.unwrap(), "recovery-000001");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_leave_a_discarded_run_out_and_have_it_whole_after_its_return() {
    let target = tempfile::tempdir().unwrap();
    let place = Place::new();
    let cluster = start_cluster(&target).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let client = &trainer.client;
    trainer.integers("other", 1).await.set(&[1], &[1.0]).await.unwrap();
    let run = saved_run(client).await;
    let job = client.jobs(Some("ml")).await.unwrap()[0].number;
    let discard = SwapRunRequest { name: "ml".into(), job, tables: vec!["ml".into()], ..Default::default() };
    assert!(runs::swap(client, &discard).await.unwrap_err().to_string().contains("it is training"));
    run.worker.leave().await.unwrap();
    runs::swap(client, &discard).await.unwrap();
    client.checkpoint(&place.url, "without", Default::default()).await.unwrap();
    let without = place.content("without").await;
    assert_eq!((without.tables.len(), without.jobs.len()), (1, 0));

    runs::swap(client, &SwapRunRequest { name: "ml".into(), returning_job: job, ..Default::default() })
        .await
        .unwrap();
    client.checkpoint(&place.url, "with", Default::default()).await.unwrap();
    client.restore(&place.url, "with", RestoreOptions::default()).await.unwrap();
    let returned = start(client, 10).await;
    assert_eq!((returned.worker.clock(), returned.value), (1, 1.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_tenants_restore_delays_a_recovery_and_spares_a_fresh_start() {
    let (target, place) = (tempfile::tempdir().unwrap(), Place::new());
    let copying = Gate::new(place.home.path(), "some_tables::begun");
    let environment = vec![Gate::environment(&[&copying])];
    let options = Options { nodes: 1, replicas: 1, shards: 2, environment, ..Options::default() };
    let url = format!("file://{}", target.path().display());
    let cluster = Cluster::start(options.arg("--checkpoint-target", url)).await;
    let tenant = async |namespace: &str| {
        Client::connect_in(&cluster.endpoints(), namespace, ClientOptions::default(), Credentials::from_env())
            .await
            .unwrap()
    };
    let (restoring, recovering, fresh) = (tenant("a").await, tenant("b").await, tenant("c").await);
    restoring.create_table(definition::sparse("t", 1, definition::sgd(1.0))).await.unwrap();
    restoring.checkpoint(&place.url, "day", Default::default()).await.unwrap();
    let mut lost = saved_run(&recovering).await;
    lost.step_without_mirror().await.unwrap();
    saved_run(&fresh).await.worker.leave().await.unwrap();

    copying.close();
    let restore = restoring.restore(&place.url, "day", RestoreOptions::default());
    let others = async {
        copying.reached().await;
        let job = fresh.jobs(Some("ml")).await.unwrap()[0].number;
        let discard =
            SwapRunRequest { name: "ml".into(), job, tables: vec!["ml".into()], ..Default::default() };
        runs::swap(&fresh, &discard).await.unwrap();
        let states = LocalStates::of(&lost.worker);
        let mut recovery = std::pin::pin!(states.restore_job(vec!["ml".into()], true));
        assert!(tokio::time::timeout(Duration::from_millis(500), &mut recovery).await.is_err(), "it waits");
        copying.open();
        recovery.await
    };
    let (restored, recovered) = tokio::join!(restore, others);
    restored.unwrap();
    assert_eq!(recovered.unwrap(), "recovery-000001");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_counts_although_its_cleanup_fails() {
    let target = tempfile::tempdir().unwrap();
    let environment = vec![("FAILPOINTS".into(), "recovery::clean_up=return".into())];
    let options = Options { nodes: 1, replicas: 1, shards: 1, environment, ..Options::default() };
    let url = format!("file://{}", target.path().display());
    let cluster = Cluster::start(options.arg("--checkpoint-target", url)).await;
    let mut run = saved_run(&Trainer::connect(&cluster.endpoints()).await.client).await;
    run.step_without_mirror().await.unwrap();
    let restored = LocalStates::of(&run.worker).restore_job(vec!["ml".into()], true).await;
    assert_eq!(restored.unwrap(), "recovery-000001");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_for_text_lasts_and_reaches_no_target() {
    let place = Place::new();
    let options = Options { nodes: 1, replicas: 1, shards: 1, ..Options::default() };
    let mut cluster =
        Cluster::start(options.arg("--archive", &place.url).arg("--archive-interval-ms", 500)).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let key = b"the first key that was proposed!".to_vec();
    trainer.integers("before-the-key", 1).await;
    place.create(&cluster, 1, "first").await.unwrap();
    assert_eq!(runs::text_key(&trainer.client, key.clone()).await.unwrap(), Some(key.clone()));
    assert!(runs::text_key(&trainer.client, vec![1; 5]).await.is_err());
    // After a restart, the archive also gets the whole meta state.
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready().await;
    assert_eq!(runs::text_key(&trainer.client, vec![1; 32]).await.unwrap(), Some(key.clone()));
    trainer.integers("after-the-key", 1).await;
    let is_archived =
        |text: &[u8]| has_bytes(&std::path::Path::new(&place.url["file://".len()..]).join("archive"), text);
    eventually("the archive", || async {
        is_archived(b"after-the-key").then_some(()).ok_or("behind".to_owned())
    })
    .await;
    place.create(&cluster, 1, "second").await.unwrap();
    assert!(!has_bytes(place.home.path(), &key));
}

fn has_bytes(path: &std::path::Path, wanted: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| entry.is_ok_and(|entry| has_bytes(&entry.path(), wanted))),
        Err(_) => {
            std::fs::read(path).is_ok_and(|bytes| bytes.windows(wanted.len()).any(|some| some == wanted))
        }
    }
}
