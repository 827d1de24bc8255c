//! Going back to a point between two checkpoints: with the archived log a checkpoint becomes what the cluster was at any step or time,
//! whoever led the shards; and what the archive does not have is said.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::replay_checkpoint_request::To;
use evershard_proto::v1::{
    ReplayCheckpointRequest, ReplayToIndexes, ReplayToStep, ReplicaStatus, ShardIndex,
};
use tokio::time::timeout;

use crate::restore::{assert_no_leftovers, request, restored, tables_now, train_both};
use crate::support::checkpoint::{Place, replay};
use crate::support::trainer::{Table, Trainer, in_step};
use crate::support::{Cluster, Options, PATIENCE, eventually};

const DIM: usize = 64;

pub(crate) fn archiving(place: &Place, shards: u32) -> Options {
    Options { shards, ..Options::default() }.arg("--archive", &place.url).arg("--archive-interval-ms", 200)
}

/// A cluster whose archive has begun.
pub(crate) async fn start(place: &Place, options: Options) -> Cluster {
    let cluster = Cluster::start(options).await;
    eventually("the archive of the meta group", || async {
        let folder = place.home.path().join("ckpt/archive");
        let groups = std::fs::read_dir(&folder).map_err(|error| error.to_string())?.flatten();
        let has_state = |cluster: std::fs::DirEntry| {
            let files = std::fs::read_dir(cluster.path().join("0")).into_iter().flatten().flatten();
            files.into_iter().any(|file| file.path().extension().is_some_and(|end| end == "state"))
        };
        if groups.into_iter().any(has_state) { Ok(()) } else { Err("no state".to_owned()) }
    })
    .await;
    cluster
}

pub(crate) fn to(place: &Place, name: &str, to: To) -> ReplayCheckpointRequest {
    ReplayCheckpointRequest { url: place.url.clone(), name: name.into(), to: Some(to), ..Default::default() }
}

fn to_step(place: &Place, name: &str, job: &str, steps: u64) -> ReplayCheckpointRequest {
    to(place, name, To::Step(ReplayToStep { job: job.into(), steps }))
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

async fn push(table: &Table, ids: &[u64], value: f32) {
    table.push(ids, &vec![-value; ids.len() * DIM]).await.unwrap();
}

async fn digests(place: &Place, name: &str) -> BTreeMap<String, (u64, String)> {
    let content = place.content(name).await;
    content.tables.into_iter().map(|table| (table.name, (table.rows, table.digest))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_with_prepared_sums_are_replayed() {
    let place = Place::new();
    let cluster = start(&place, archiving(&place, 1)).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("wide", DIM).await;
    let mut worker = trainer.client.job("ml", in_step(1)).await.unwrap().worker(0).await.unwrap();
    // Too many for the decision.
    let ids: Vec<u64> = (0..3000).collect();
    for step in 0..4 {
        if step == 1 {
            place.create(&cluster, 1, "base").await.unwrap();
        }
        worker.push(&table.table, &ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
        worker.tick(b"").await.unwrap();
    }
    let done = replay(&cluster, 1, to_step(&place, "base", "ml", 3)).await.unwrap();
    assert!(done.jobs[0].exact);
    assert_eq!(place.rows(&done.name, "wide").await, ids.iter().map(|id| (*id, 3.0)).collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_comes_back_to_any_step_with_the_bits_that_it_had() {
    const CUT: u64 = 12;
    const STEP: u64 = 47;
    const END: u64 = 70;
    let place = Place::new();
    let (at_step, at_end) = {
        let cluster = Cluster::with_shards(2).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        train_both(&trainer, STEP).await;
        let at_step = tables_now(&cluster, &place, "undisturbed").await;
        train_both(&trainer, END).await;
        (at_step, tables_now(&cluster, &place, "undisturbed-end").await)
    };
    let mut cluster = start(&place, archiving(&place, 3)).await;
    let endpoints = cluster.endpoints();
    train_both(&Trainer::connect(&endpoints).await, CUT).await;
    place.create(&cluster, 1, "day-1").await.unwrap();
    let training = tokio::spawn(async move { train_both(&Trainer::connect(&endpoints).await, END).await });
    for shard in 0..3 {
        let victim = cluster.leader_of(shard).await;
        cluster.kill(victim);
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.restart(victim);
        cluster.wait_ready().await;
        cluster.wait_caught_up().await;
    }
    timeout(PATIENCE, training).await.expect("a hang").unwrap();

    let done = replay(&cluster, 2, to_step(&place, "day-1", "ml", STEP)).await.unwrap();
    assert_eq!((done.name.as_str(), done.existed, done.shards.len()), ("day-1-at-ml-47", false, 3));
    assert!(done.jobs.iter().all(|job| job.exact && job.steps == STEP), "{:?}", done.jobs);
    assert!(done.bytes_added < done.bytes_total);
    assert_eq!(digests(&place, &done.name).await, at_step, "broken promise");
    // The call is made again: its answer was lost.
    assert!(replay(&cluster, 1, to_step(&place, "day-1", "ml", STEP)).await.unwrap().existed);
    // To where the checkpoint is, and farther from where a replay came to.
    let same = replay(&cluster, 1, to_step(&place, "day-1", "ml", CUT)).await.unwrap();
    assert_eq!(digests(&place, &same.name).await, digests(&place, "day-1").await, "broken promise");
    let farther = replay(&cluster, 3, to_step(&place, &done.name, "ml", END)).await.unwrap();
    assert_eq!(digests(&place, &farther.name).await, at_end, "broken promise");

    let refused = async |steps: u64, job: &str, words: &str| {
        let error = replay(&cluster, 1, to_step(&place, "day-1", job, steps)).await.unwrap_err();
        assert!(error.message().contains(words), "{error}");
    };
    refused(CUT - 1, "ml", "take an earlier one").await;
    refused(CUT + 1, "other", "no job \"other\"").await;

    // Workers join again, and go on from their cursors at that step.
    restored(&mut cluster, 2, request(&place, &done.name)).await;
    train_both(&Trainer::connect(&cluster.endpoints()).await, END).await;
    assert_eq!(tables_now(&cluster, &place, "again").await, at_end);
    cluster.assert_replicas_equal().await;
    // The groups of before are no more; their archive is.
    let again = ReplayCheckpointRequest { as_name: "still".into(), ..to_step(&place, "day-1", "ml", STEP) };
    replay(&cluster, 3, again).await.unwrap();
    assert_eq!(digests(&place, "still").await, at_step, "broken promise");
}

/// The archive's interval is longer than what is rolled back: it is archived because of the restore, or never.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_can_be_undone_and_is_never_replayed_across() {
    const CUT: u64 = 4;
    const STEP: u64 = 9;
    const PAUSE: Duration = Duration::from_millis(50);
    let place = Place::new();
    let mut cluster = start(&place, archiving(&place, 2).arg("--archive-interval-ms", 10_000)).await;
    train_both(&Trainer::connect(&cluster.endpoints()).await, CUT).await;
    place.create(&cluster, 1, "day-1").await.unwrap();
    train_both(&Trainer::connect(&cluster.endpoints()).await, STEP).await;
    tokio::time::sleep(PAUSE).await;
    let before = now_ms();
    tokio::time::sleep(PAUSE).await;
    restored(&mut cluster, 2, request(&place, "day-1")).await;
    let after = now_ms();
    tokio::time::sleep(PAUSE).await;

    let named = |name: &str, request: ReplayCheckpointRequest| ReplayCheckpointRequest {
        as_name: name.into(),
        ..request
    };
    let undone = named("undone", to_step(&place, "day-1", "ml", STEP));
    let done = replay(&cluster, 1, undone.clone()).await.unwrap();
    assert!(done.jobs.iter().all(|job| job.exact && job.steps == STEP), "{:?}", done.jobs);
    let by_time =
        replay(&cluster, 3, named("by-time", to(&place, "day-1", To::TimeMs(before)))).await.unwrap();
    assert!(by_time.jobs.iter().all(|job| job.exact && job.steps == STEP), "{:?}", by_time.jobs);

    // The same steps come again: with the same bits, so that it is known what they were.
    train_both(&Trainer::connect(&cluster.endpoints()).await, STEP).await;
    let expected = tables_now(&cluster, &place, "since").await;
    assert_eq!(digests(&place, "undone").await, expected, "broken promise");
    assert_eq!(digests(&place, "by-time").await, expected, "broken promise");

    let made = place.target.list().await.unwrap().len();
    for (request, words) in [
        (named("x", to(&place, "day-1", To::TimeMs(after))), "with a time before it"),
        (named("x", to_step(&place, "day-1", "ml", STEP + 1)), "with a time before it"),
        (named("x", to_step(&place, "day-1", "ml", STEP)), "ran step 9 after"),
        // Made while there was one such step: who asks now may mean the other.
        (undone, "ran step 9 after"),
    ] {
        let error = replay(&cluster, 2, request).await.unwrap_err();
        let message = error.message();
        // When that was, people can read.
        let names_it =
            message.contains("the restore of checkpoint \"day-1\" at 2") && message.contains(" UTC");
        assert!(names_it && message.contains(words), "{error}");
    }
    assert_eq!(place.target.list().await.unwrap().len(), made, "what was refused left nothing");

    // What was made since is replayed as ever.
    train_both(&Trainer::connect(&cluster.endpoints()).await, STEP + 2).await;
    let done = replay(&cluster, 1, to_step(&place, "since", "ml", STEP + 2)).await.unwrap();
    assert_eq!(
        digests(&place, &done.name).await,
        tables_now(&cluster, &place, "end").await,
        "broken promise"
    );
}

async fn meta_of(cluster: &Cluster, node: u64) -> Result<ReplicaStatus, String> {
    let status = cluster.status(node).await.ok_or("no answer")?;
    let meta = status.replicas.into_iter().find(|replica| replica.group == 0);
    meta.ok_or_else(|| "no meta group".to_owned())
}

/// The archive cannot be written when a restore replaces the groups, nor until all nodes are killed: only their own logs have the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_restore_threw_away_is_archived_by_nodes_that_were_killed_too() {
    const CUT: u64 = 4;
    const STEP: u64 = 9;
    let place = Place::new();
    let mut cluster = start(&place, archiving(&place, 2)).await;
    train_both(&Trainer::connect(&cluster.endpoints()).await, CUT).await;
    place.create(&cluster, 1, "day-1").await.unwrap();
    let (folder, aside) = (place.home.path().join("ckpt/archive"), place.home.path().join("aside"));
    std::fs::rename(&folder, &aside).unwrap();
    std::fs::write(&folder, "no folder").unwrap();
    train_both(&Trainer::connect(&cluster.endpoints()).await, STEP).await;
    restored(&mut cluster, 2, request(&place, "day-1")).await;

    // Every node is to know from its first moment on that the groups are gone.
    let mut committed = 0;
    for node in cluster.ids() {
        committed = committed.max(meta_of(&cluster, node).await.unwrap().committed);
    }
    for node in cluster.ids() {
        eventually("the restore is on the disk", || async {
            let meta = meta_of(&cluster, node).await?;
            if meta.flushed >= committed { Ok(()) } else { Err(format!("{meta:?}, not {committed}")) }
        })
        .await;
    }
    cluster.kill_all();
    std::fs::remove_file(&folder).unwrap();
    // Leaves only the meta group's first state, as if the outage had begun before its first entries were archived.
    let meta = std::fs::read_dir(&aside).unwrap().next().unwrap().unwrap().path().join("0");
    for file in std::fs::read_dir(meta).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|end| end == "log") {
            std::fs::remove_file(file).unwrap();
        }
    }
    std::fs::rename(&aside, &folder).unwrap();
    cluster.start_all();
    cluster.wait_ready().await;

    let done = replay(&cluster, 1, to_step(&place, "day-1", "ml", STEP)).await.unwrap();
    assert!(done.jobs.iter().all(|job| job.exact && job.steps == STEP), "{:?}", done.jobs);
    assert_no_leftovers(&cluster).await;
    // The same steps come again: with the same bits, so that it is known what they were.
    train_both(&Trainer::connect(&cluster.endpoints()).await, STEP).await;
    assert_eq!(
        digests(&place, &done.name).await,
        tables_now(&cluster, &place, "since").await,
        "broken promise"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_come_back_as_of_a_time_or_an_entry() {
    let place = Place::new();
    let cluster = start(&place, archiving(&place, 2)).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let ids: Vec<u64> = (0..500).collect();
    push(&table, &ids, 1.0).await;
    let too_early = now_ms();
    tokio::time::sleep(Duration::from_millis(50)).await;
    place.create(&cluster, 1, "day-1").await.unwrap();
    push(&table, &ids, 1.0).await;
    table.table.remove(&[3, 4]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let good = now_ms();
    tokio::time::sleep(Duration::from_millis(50)).await;
    push(&table, &ids, f32::from(1000_u16)).await;
    trainer.integers("later", DIM).await;

    let request = |name: &str, point: To| ReplayCheckpointRequest {
        as_name: name.into(),
        ..to(&place, "day-1", point)
    };
    let done = replay(&cluster, 3, request("good", To::TimeMs(good))).await.unwrap();
    let expected: BTreeMap<u64, f32> =
        ids.iter().filter(|id| !(3..5).contains(*id)).map(|id| (*id, 2.0)).collect();
    assert_eq!(place.rows("good", "items").await, expected, "broken promise");
    assert_eq!(place.content("good").await.tables.len(), 1, "the other table came later");

    // One shard goes on, the other stays where it was cut.
    let first = ShardIndex { shard: 0, ..done.shards[0] };
    let only = To::Indexes(ReplayToIndexes { shards: vec![first] });
    replay(&cluster, 1, request("one", only)).await.unwrap();
    let rows = place.rows("one", "items").await;
    let count = |value: f32| rows.values().filter(|found| **found == value).count();
    assert!(count(1.0) > 100 && count(2.0) > 100 && count(1.0) + count(2.0) == rows.len(), "{rows:?}");

    let refused = async |request: ReplayCheckpointRequest, words: &str| {
        let error = replay(&cluster, 2, request).await.unwrap_err();
        assert!(error.message().contains(words), "{error}");
    };
    refused(request("x", To::TimeMs(too_early)), "point").await;
    refused(request("good", To::TimeMs(good - 1)), "already").await;
    refused(request("x", To::TimeMs(0)), "needs a target").await;
    refused(
        request("x", To::Indexes(ReplayToIndexes { shards: vec![ShardIndex { shard: 9, index: 1 }] })),
        "no shard 9",
    )
    .await;
    let elsewhere = Place::new();
    let request =
        ReplayCheckpointRequest { archive: elsewhere.url.clone(), ..request("x", To::TimeMs(good)) };
    refused(request, "there is no archive").await;
    assert_eq!(place.target.list().await.unwrap().len(), 3, "what was refused left nothing");
}

/// It waits for an entry that nobody makes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_ends_while_it_replays_leaves_no_folder_behind() {
    let place = Place::new();
    let mut cluster = start(&place, Options { nodes: 1, replicas: 1, ..archiving(&place, 1) }).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    push(&trainer.integers("items", DIM).await, &[1], 1.0).await;
    let done = place.create(&cluster, 1, "day-1").await.unwrap();
    let never = ShardIndex { shard: 0, index: done.shards[0].index + 1_000_000 };
    let request = to(&place, "day-1", To::Indexes(ReplayToIndexes { shards: vec![never] }));
    let mut client = CheckpointServiceClient::new(cluster.channel(1));
    // Somebody listens all the time.
    let _events = client.replay_checkpoint(request).await.unwrap().into_inner();
    let folder = cluster.node(1).data().join("replays");
    let replays = || std::fs::read_dir(&folder).map_or(0, Iterator::count);
    eventually("a replay", || async { if replays() > 0 { Ok(()) } else { Err("no folder".to_owned()) } })
        .await;
    cluster.node_mut(1).stop();
    assert_eq!(replays(), 0, "left to the next start");
}

/// The archive cannot be written for so long that the log has to go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_never_replayed_across() {
    let place = Place::new();
    let options = archiving(&place, 1)
        .arg("--archive-hold-bytes", 16 << 20)
        .arg("--log-retain-bytes", 0)
        .arg("--flush-interval-ms", 100);
    let cluster = start(&place, options).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let mut worker = trainer.client.job("ml", in_step(1)).await.unwrap().worker(0).await.unwrap();
    let ids: Vec<u64> = (0..4096).collect();
    push(&table, &ids, 1.0).await;
    let done = place.create(&cluster, 1, "before").await.unwrap();
    push(&table, &[1], 1.0).await;
    let folder = place.home.path().join("ckpt/archive");
    eventually("an archive of the shard", || async {
        let groups = std::fs::read_dir(&folder).map_err(|error| error.to_string())?.flatten();
        let shard = groups.map(|cluster| cluster.path().join(done.shards[0].group.to_string()));
        if shard.into_iter().any(|shard| shard.is_dir()) { Ok(()) } else { Err("none".to_owned()) }
    })
    .await;
    let aside = place.home.path().join("aside");
    std::fs::rename(&folder, &aside).unwrap();
    std::fs::write(&folder, "no folder").unwrap();
    let cut = done.shards[0].index;
    eventually("the log goes though it is not archived", || async {
        for _ in 0..8 {
            push(&table, &ids, 1.0).await;
        }
        let leader = cluster.leader_of(0).await;
        let purged = cluster.replica(leader, 0).await.map_or(0, |replica| replica.purged);
        if purged > cut + 20 { Ok(()) } else { Err(format!("purged up to {purged}")) }
    })
    .await;
    std::fs::remove_file(&folder).unwrap();
    std::fs::rename(&aside, &folder).unwrap();
    worker.push(&table.table, &ids[..5], &vec![-1.0; 5 * DIM]).await.unwrap();
    worker.tick(b"one").await.unwrap();
    let error = replay(&cluster, 1, to_step(&place, "before", "ml", 1)).await.unwrap_err();
    assert!(error.message().contains("the log was purged before they were archived"), "{error}");
    // What begins behind the gap goes on.
    place.create(&cluster, 1, "behind").await.unwrap();
    worker.push(&table.table, &ids[..5], &vec![-1.0; 5 * DIM]).await.unwrap();
    worker.tick(b"two").await.unwrap();
    push(&table, &ids[..5], 1000.0).await;
    let done = replay(&cluster, 1, to_step(&place, "behind", "ml", 2)).await.unwrap();
    let before = place.rows("behind", "items").await;
    let after = place.rows(&done.name, "items").await;
    assert!(
        before.iter().all(|(id, value)| after[id] == value + f32::from(u8::from(*id < 5))),
        "broken promise: {after:?}"
    );
}

/// A new meta leader archives a state that has the job's last step too, and the table as it was replaced afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_step_has_the_tables_of_its_own_time() {
    let (place, ids) = (Place::new(), Vec::from_iter(0..100));
    let mut cluster = start(&place, archiving(&place, 2).quick_elections()).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    train_both(&trainer, 3).await;
    // After the end of step 3, and in the checkpoint.
    push(&trainer.integers("late", DIM).await, &ids, 1.0).await;
    place.create(&cluster, 1, "early").await.unwrap();
    train_both(&trainer, 6).await;
    let at_end = tables_now(&cluster, &place, "end").await;
    trainer.client.drop_table("late").await.unwrap();
    trainer.integers("late", DIM).await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    // Entries that the kill left unarchived are dated only to a second, so a replay to a time within it is refused.
    eventually("the new leader's archive", || async {
        let replayed = replay(&cluster, 1, to(&place, "end", To::TimeMs(now_ms()))).await;
        let Err(refusal) = replayed else { return Ok(()) };
        assert!(refusal.message().contains("restarted before they archived it"), "{refusal}");
        Err(refusal.to_string())
    })
    .await;
    for (step, expected) in [(6, at_end), (3, digests(&place, "early").await)] {
        let done = replay(&cluster, 1, to_step(&place, "early", "ml", step)).await.unwrap();
        assert_eq!(digests(&place, &done.name).await, expected, "step {step}");
    }
}
