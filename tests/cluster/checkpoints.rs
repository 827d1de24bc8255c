//! Checkpoints of a real cluster: exact at the cut in every mode while workers train, base and deltas with exact expected values, whole
//! or not there at all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::checkpoint::{Place, create};
use crate::support::trainer::{Table, Trainer, in_step};
use crate::support::{Cluster, Options, PATIENCE};
use evershard::{Job, JobOptions};
use evershard_checkpoint::diff::{Compared, Side, diff_table};
use evershard_checkpoint::manifest::LinkKind;
use evershard_checkpoint::prune::{FilesLeft, Keep, PruneOptions, PruneReport, prune};
use evershard_proto::v1::CreateCheckpointRequest;
use tokio::task::JoinSet;
use tokio::time::timeout;

const DIM: usize = 2;

pub(crate) async fn keep_newest(place: &Place, checkpoints: usize) -> PruneReport {
    let options = PruneOptions { keep: Keep::new(checkpoints, 0, 0).unwrap(), grace: Duration::ZERO };
    prune(&place.target, &options, |_| std::ops::ControlFlow::Continue(())).await.unwrap()
}

async fn push(table: &Table, ids: &[u64]) {
    table.push(ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_has_the_exact_rows_at_every_point() {
    let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let (table, other) = (trainer.integers("items", DIM).await, trainer.integers("others", DIM).await);
    push(&table, &(0..3000).collect::<Vec<_>>()).await;
    push(&other, &[7]).await;
    // Any node may be asked.
    let base = place.create(&cluster, 2, "base").await.unwrap();
    assert_eq!((base.bytes_added, base.parent.as_str()), (base.bytes_total, ""));
    assert_eq!(base.shards.len(), 4);
    let first: BTreeMap<u64, f32> = (0..3000).map(|id| (id, 1.0)).collect();
    assert_eq!(place.rows("base", "items").await, first);

    // Some rows change, some go, some come.
    push(&table, &(100..200).collect::<Vec<_>>()).await;
    table.table.remove(&(0..50).collect::<Vec<_>>()).await.unwrap();
    push(&table, &[u64::MAX]).await;
    let delta = place.create(&cluster, 1, "delta").await.unwrap();
    assert_eq!(delta.parent, "base");
    assert!(delta.bytes_added < base.bytes_total / 3, "{} of {}", delta.bytes_added, base.bytes_total);
    let mut second: BTreeMap<u64, f32> = first.clone().split_off(&50);
    second.extend((100..200).map(|id| (id, 2.0)));
    second.insert(u64::MAX, 1.0);
    assert_eq!(place.rows("delta", "items").await, second);

    // Cleared, and begun anew; the other table is dropped.
    table.table.clear().await.unwrap();
    push(&table, &[1, 2]).await;
    trainer.client.admin().drop_table("others").await.unwrap();
    place.create(&cluster, 3, "cleared").await.unwrap();
    assert_eq!(place.rows("cleared", "items").await, [(1, 1.0), (2, 1.0)].into());
    let content = place.content("cleared").await;
    assert_eq!(content.tables.len(), 1);
    let mut runs = content.shards.iter().flat_map(|shard| &shard.links).flat_map(|link| &link.runs);
    assert!(
        runs.all(|run| run.table == content.tables[0].number),
        "the dropped table's files are not part of it"
    );
    assert!(
        content.shards.iter().all(|shard| shard.links.len() == 3 && shard.links[2].kind == LinkKind::Delta)
    );

    // All rows, though there is one to build upon; and the earlier ones are as they were.
    let request = CreateCheckpointRequest { base: true, ..place.request("again") };
    let again = create(&cluster, 1, request).await.unwrap();
    assert_eq!(again.parent, "");
    assert_eq!(place.rows("again", "items").await, [(1, 1.0), (2, 1.0)].into());
    assert_eq!(place.rows("base", "items").await, first);
    assert_eq!(place.rows("delta", "items").await, second);
    // A name is taken once, and is a name.
    for (name, words) in
        [("base", "already"), ("../x", "not a checkpoint's name"), ("", "not a checkpoint's name")]
    {
        let error = place.create(&cluster, 1, name).await.unwrap_err();
        assert!(error.message().contains(words), "{error}");
    }
    assert_eq!(place.target.list().await.unwrap().len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prunes_take_nothing_from_the_checkpoints_that_are_made_meanwhile() {
    let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
    let place = Arc::new(Place::new());
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, &(0..2000).collect::<Vec<_>>()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let pruner = tokio::spawn({
        let (place, stop) = (Arc::clone(&place), Arc::clone(&stop));
        async move {
            let (mut files, mut waited) = (0, 0);
            while !stop.load(Ordering::Relaxed) {
                let report = keep_newest(&place, 1).await;
                files += report.files;
                waited += u32::from(matches!(report.files_left, Some(FilesLeft::Writing { .. })));
                tokio::time::sleep(Duration::from_millis(3)).await;
            }
            (files, waited)
        }
    });
    for round in 0..12_u64 {
        push(&table, &(round * 10..round * 10 + 10).collect::<Vec<_>>()).await;
        let name = format!("r{round:02}");
        place.create(&cluster, 1 + round % 3, &name).await.unwrap();
        // The newest always stays.
        let rows = place.rows(&name, "items").await;
        assert_eq!(rows.len(), 2000);
        assert_eq!(rows.values().map(|value| f64::from(*value)).sum::<f64>(), 2010.0 + 10.0 * round as f64);
    }
    stop.store(true, Ordering::Relaxed);
    let (files, waited) = pruner.await.unwrap();
    assert!(files > 0 && waited > 0, "{files} files went, {waited} prunes met a checkpoint in the making");
    keep_newest(&place, 1).await;
    let content = place.content("r11").await;
    assert_eq!(place.files("manifests"), 1);
    assert_eq!(place.files("files"), content.files().len());
    assert_eq!((place.files("writing"), place.files("pruning")), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_checkpoints_differ_in_what_was_done_between_them() {
    let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, &(0..1000).collect::<Vec<_>>()).await;
    place.create(&cluster, 1, "a").await.unwrap();
    place.create(&cluster, 1, "same").await.unwrap();
    push(&table, &(10..30).collect::<Vec<_>>()).await;
    push(&table, &[12]).await;
    push(&table, &(5000..5007).collect::<Vec<_>>()).await;
    table.table.remove(&[0, 1, 2]).await.unwrap();
    place.create(&cluster, 1, "b").await.unwrap();
    let (a, same, b) = (place.content("a").await, place.content("same").await, place.content("b").await);
    let side = |content| Side { target: &place.target, content };
    let found = diff_table(side(&a), side(&same), ["items"; 2], 1, &mut || ()).await.unwrap();
    assert!(found.rows.is_same() && found.compared == Compared::SameFiles, "{found:?}");
    let rows = diff_table(side(&a), side(&b), ["items"; 2], 1, &mut || ()).await.unwrap().rows;
    assert_eq!((rows.added, rows.removed, rows.changed), (7, 3, 20));
    assert_eq!(rows.weights.map(|at| (at.difference, at.id)), Some((2.0, 12)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_thousand_ids_over_sixteen_shards_are_all_there() {
    let cluster = Cluster::start(Options { shards: 16, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let ids: Vec<u64> = (0..100_000_u64).map(|id| id.wrapping_mul(0x9e37_79b9_7f4a_7c15)).collect();
    push(&table, &ids).await;
    place.create(&cluster, 1, "all").await.unwrap();
    // Verified against its digests on the way.
    let rows = place.rows("all", "items").await;
    assert!(rows.len() == ids.len() && ids.iter().all(|id| rows.get(id) == Some(&1.0)));
}

/// Workers of a job that each add 1 to a row of every shard's each step, until told to stop.
fn train(workers: &mut JoinSet<u64>, job: &Job, table: &Table, ranks: u32, stop: &Arc<AtomicBool>) {
    for rank in 0..ranks {
        let (job, table, stop) = (job.clone(), table.table.clone(), Arc::clone(stop));
        workers.spawn(async move {
            let mut worker = job.worker(rank).await.unwrap();
            let (ids, mut steps) = ((0..64).collect::<Vec<u64>>(), 0_u64);
            while !stop.load(Ordering::Relaxed) {
                worker.push(&table, &ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
                steps += 1;
                let stopped = worker.tick(&steps.to_le_bytes()).await;
                stopped.unwrap();
            }
            worker.leave().await.unwrap();
            steps
        });
    }
}

async fn cuts_are_exact(options: JobOptions) {
    const WORKERS: u32 = 3;
    let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let is_summed = options.staleness == Some(0);
    let job = trainer.client.job("ml", JobOptions { workers: WORKERS, ..options }).await.unwrap();
    let (mut workers, stop) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    train(&mut workers, &job, &table, WORKERS, &stop);
    for name in ["a", "b", "c", "d", "e"] {
        tokio::time::sleep(Duration::from_millis(150)).await;
        place.create(&cluster, 1, name).await.unwrap();
    }
    if is_summed {
        // All at once, or a worker would wait for one that has left.
        stop.store(true, Ordering::Relaxed);
        workers.abort_all();
    } else {
        stop.store(true, Ordering::Relaxed);
    }
    while let Some(ended) = timeout(PATIENCE, workers.join_next()).await.unwrap() {
        assert!(ended.is_ok() || is_summed);
    }
    let mut last = 0;
    for name in ["a", "b", "c", "d", "e"] {
        let content = place.content(name).await;
        let [job] = &content.jobs[..] else { panic!("one job") };
        // What each worker says of itself is what all shards have, in every row.
        let said = |cursor: &[u8]| cursor.try_into().map_or(0, u64::from_le_bytes);
        for worker in &job.workers {
            assert_eq!(said(&worker.cursor), worker.clock, "cursor and clock of rank {}", worker.rank);
        }
        let pushed: u64 = job.workers.iter().map(|worker| worker.clock).sum();
        let rows = place.rows(name, "items").await;
        assert_eq!(rows.len(), if pushed == 0 { 0 } else { 64 });
        assert!(
            rows.values().all(|value| *value == pushed as f32),
            "broken promise: {name}: {pushed} pushes, rows {rows:?}"
        );
        assert!(pushed >= last, "{name}");
        last = pushed;
    }
    assert!(last > 0, "nothing was trained");
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cut_is_exact_while_summed_steps_are_made() {
    cuts_are_exact(in_step(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cut_is_exact_while_workers_keep_within_a_staleness() {
    cuts_are_exact(JobOptions { staleness: Some(2), ..in_step(3) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cut_is_exact_while_nobody_waits_for_anybody() {
    cuts_are_exact(JobOptions { staleness: None, ..in_step(3) }).await;
}

/// Who waits at a barrier between two pushes of its step is not between two steps. The first worker is there already whenever the second ends
/// its step: no moment comes by itself at which both have ended theirs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cut_has_whole_steps_of_workers_that_meet_in_the_middle_of_theirs() {
    const IDS: [u64; 4] = [1, 2, 3, 4];
    let cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let options = JobOptions { staleness: None, ..in_step(2) };
    let job = trainer.client.job("ml", options).await.unwrap();
    let (mut workers, stop) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for rank in 0..2 {
        let (job, table, stop) = (job.clone(), table.table.clone(), Arc::clone(&stop));
        workers.spawn(async move {
            let mut worker = job.worker(rank).await.unwrap();
            while !stop.load(Ordering::Relaxed) {
                worker.push(&table, &IDS, &[-1.0; IDS.len() * DIM]).await.unwrap();
                worker.barrier().await.unwrap();
                tokio::time::sleep(Duration::from_millis(100) * rank).await;
                worker.push(&table, &IDS, &[-1.0; IDS.len() * DIM]).await.unwrap();
                worker.tick(b"").await.unwrap();
            }
            worker.leave().await.unwrap();
        });
    }
    let mut last = 0;
    for name in ["a", "b", "c", "d"] {
        tokio::time::sleep(Duration::from_millis(250)).await;
        place.create(&cluster, 1, name).await.unwrap();
        let steps: u64 = place.content(name).await.jobs[0].workers.iter().map(|worker| worker.clock).sum();
        let rows = place.rows(name, "items").await;
        assert!(
            rows.values().all(|value| *value == 2.0 * steps as f32),
            "broken promise: {name}: {steps} steps of two pushes, rows {rows:?}"
        );
        last = steps;
    }
    assert!(last > 0, "nothing was trained");
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = timeout(PATIENCE, workers.join_next()).await.expect("a hang") {
        ended.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_that_cannot_be_is_not_there_and_holds_nobody() {
    let mut cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, &[1, 2, 3]).await;
    // A worker that is in the middle of its step is waited for, for as long as was said.
    let job = trainer.client.job("slow", JobOptions { staleness: None, ..in_step(1) }).await.unwrap();
    let mut worker = job.worker(0).await.unwrap();
    let request = CreateCheckpointRequest { hold_within_ms: 300, ..place.request("held") };
    let error = create(&cluster, 1, request).await.unwrap_err();
    assert!(error.message().contains("worker 0 of job \"slow\""), "{error}");
    // Who gives up takes the mark away, so that no prune waits.
    crate::support::eventually("no mark", || async {
        if place.files("writing") == 0 { Ok(()) } else { Err("a mark is there".to_owned()) }
    })
    .await;
    timeout(PATIENCE, worker.tick(&[])).await.expect("the hold is over").unwrap();
    // A target that cannot be.
    let request = CreateCheckpointRequest { url: "file:///proc/nothing".into(), ..place.request("nowhere") };
    let error = create(&cluster, 1, request).await.unwrap_err();
    assert!(error.message().contains("/proc/nothing"), "{error}");
    worker.leave().await.unwrap();
    // With one node down there is one, written by the others.
    cluster.kill(3);
    crate::support::eventually("a checkpoint of two nodes", || async {
        let name = format!("two-{}", uuid::Uuid::new_v4());
        place.create(&cluster, 1, &name).await.map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(place.target.list().await.unwrap().len(), 1);
}
