//! Checkpoints that a job has made by itself: at its steps, through the death of whoever makes them and after a restore, as many as are to
//! stay.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use evershard::{CheckpointSchedule, Error, ErrorKind};

use crate::restore::{request, restored};
use crate::support::checkpoint::Place;
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 2;

fn every(place: &Place, every_steps: u64, keep_last: u32) -> CheckpointSchedule {
    CheckpointSchedule { url: place.url.clone(), every_ms: 0, every_steps, keep_last }
}

async fn names(place: &Place) -> Vec<String> {
    place.target.list().await.unwrap().into_iter().map(|listed| listed.name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_goes_on_through_failovers_and_keeps_what_it_says() {
    let options = Options { shards: 2, ..Options::default() };
    let mut cluster = Cluster::start(options).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let job = trainer.client.job("My Model", in_step(1)).await.unwrap();
    let bad = job.set_checkpoints(CheckpointSchedule { every_steps: 0, ..every(&place, 0, 0) }).await;
    assert_matches!(&bad, Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Invalid);
    job.set_checkpoints(every(&place, 5, 2)).await.unwrap();
    // Nor does a target that takes nothing come in its place: no URL, a file, a directory in which no mark can be put.
    let (file, half) = (place.home.path().join("file"), place.home.path().join("half"));
    std::fs::create_dir(&half).unwrap();
    std::fs::write(&file, "").unwrap();
    std::fs::write(half.join("writing"), "").unwrap();
    let url = |path: &Path| format!("file://{}", path.display());
    for url in ["/nope".to_owned(), url(&file), url(&half)] {
        let bad = job.set_checkpoints(CheckpointSchedule { url, ..every(&place, 1, 0) }).await;
        assert_matches!(&bad, Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Invalid,
            "{bad:?}");
    }
    // One that people made is not the schedule's to remove.
    place.create(&cluster, 1, "my-model-000001").await.unwrap();
    let mut worker = job.worker(0).await.unwrap();
    for round in 1..=4_u64 {
        for _ in 0..5 {
            worker.push(&table.table, &[1, 2], &[-1.0; 2 * DIM]).await.unwrap();
            worker.tick(b"").await.unwrap();
        }
        let name = format!("my-model-{:06}", round + 1);
        eventually("the next checkpoint", || async {
            if names(&place).await.contains(&name) {
                Ok(())
            } else {
                Err(format!("{:?}", names(&place).await))
            }
        })
        .await;
        let content = place.content(&name).await;
        assert_eq!(content.jobs[0].step, 5 * round);
        assert_eq!(
            place.rows(&name, "items").await.values().copied().collect::<Vec<_>>(),
            [5.0 * round as f32; 2]
        );
        if round == 2 {
            // Whoever makes them dies; the next looks at the target for how far they are.
            let leader = cluster.routing(1).await.unwrap().meta_leader_node;
            cluster.kill(leader);
            cluster.restart(leader);
            cluster.wait_ready().await;
        }
    }
    eventually("older ones to go", || async {
        let names = names(&place).await;
        let expected = ["my-model-000001", "my-model-000004", "my-model-000005"];
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    })
    .await;

    // The job is found as it is by who knows of no schedule, and keeps it; an empty URL ends it.
    trainer.client.job("My Model", in_step(1)).await.unwrap();
    let described = trainer.client.jobs(Some("My Model")).await.unwrap();
    assert_eq!(described[0].definition.as_ref().unwrap().checkpoints, Some(every(&place, 5, 2)));
    eventually("the last one to be told of", || async {
        let jobs = trainer.client.jobs(Some("My Model")).await.unwrap();
        let told = jobs[0].scheduled.clone().unwrap_or_default();
        if (told.name.as_str(), told.step) == ("my-model-000005", 20) {
            Ok(())
        } else {
            Err(format!("{told:?}"))
        }
    })
    .await;
    job.set_checkpoints(CheckpointSchedule::default()).await.unwrap();
    for _ in 0..10 {
        worker.tick(b"").await.unwrap();
    }
    place.create(&cluster, 1, "last").await.unwrap();
    let next = "my-model-000006".to_owned();
    assert!(!names(&place).await.contains(&next));
    worker.leave().await.unwrap();

    // A restore takes the job back to its begin, but not its schedule. The next one does not wait until the job is where the last was made.
    job.set_checkpoints(every(&place, 4, 2)).await.unwrap();
    eventually("one that was due", || async {
        if names(&place).await.contains(&next) { Ok(()) } else { Err(format!("{:?}", names(&place).await)) }
    })
    .await;
    let next = "my-model-000007".to_owned();
    restored(&mut cluster, 1, request(&place, "my-model-000001")).await;
    let described = trainer.client.jobs(Some("My Model")).await.unwrap();
    assert_eq!(described[0].definition.as_ref().unwrap().checkpoints, Some(every(&place, 4, 2)));
    let mut worker = job.worker(0).await.unwrap();
    while worker.clock() < 19 && !names(&place).await.contains(&next) {
        worker.tick(b"").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eventually("a checkpoint of the job that was taken back", || async {
        if names(&place).await.contains(&next) { Ok(()) } else { Err(format!("{:?}", names(&place).await)) }
    })
    .await;
    assert!(place.content(&next).await.jobs[0].step < 20);
}
