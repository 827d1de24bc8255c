//! Some tables of a checkpoint are restored while everything else goes on: each is what it was or what the checkpoint has, never between,
//! whoever dies; and later checkpoints have it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use evershard::{ErrorKind, Eviction, TableDefinition, definition};
use evershard_checkpoint::manifest::FileKind;
use evershard_proto::v1::{Admission, GetNodeStatusRequest, RestoreCheckpointRequest};

use crate::support::checkpoint::{Place, restore};
use crate::support::deaths::{revive, wait_for_a_death};
use crate::support::gate::Gate;
use crate::support::trainer::{Table, Trainer, in_step, integers};
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 3;
const ROWS: u64 = 3000;

fn ids() -> Vec<u64> {
    (0..ROWS).collect()
}

async fn push(table: &Table, ids: &[u64]) -> Result<(), evershard::Error> {
    table.push(ids, &vec![-1.0; ids.len() * DIM]).await
}

fn request(place: &Place, name: &str, tables: &[&str]) -> RestoreCheckpointRequest {
    let tables = tables.iter().map(|table| (*table).to_owned()).collect();
    RestoreCheckpointRequest { url: place.url.clone(), name: name.into(), tables, ..Default::default() }
}

/// The numbers of all tables that the shards know are those of the routing table: nothing is left of what was given up or replaced.
async fn assert_no_leftovers(cluster: &Cluster) {
    eventually("no table but those that there are", || async {
        let routing = cluster.routing(1).await.ok_or("no table")?;
        let mut known: Vec<u32> = routing.tables.iter().map(|table| table.number).collect();
        known.sort_unstable();
        for node in cluster.ids() {
            let asked = cluster.admin(node).get_node_status(GetNodeStatusRequest::default()).await;
            for replica in asked.map_err(|error| error.to_string())?.into_inner().replicas {
                let mut held: Vec<u32> = replica.tables.iter().map(|table| table.table).collect();
                held.sort_unstable();
                if replica.group > 0 && held != known {
                    return Err(format!(
                        "node {node}, group {}: {held:?} are held, {known:?} there",
                        replica.group
                    ));
                }
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_comes_back_while_the_others_are_trained() {
    let mut cluster = Cluster::start(Options { shards: 3, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let (items, users) = (trainer.adagrad("items", DIM).await, trainer.integers("users", DIM).await);
    let admission = Some(Admission { filter_freq: 2, ..Default::default() });
    let counted = trainer.create(TableDefinition { admission, ..integers("counted", DIM) }).await;
    let weight = definition::dense("weight", &[300, 70], definition::sgd(1.0));
    let weight = trainer.client.create_tensor(weight).await.unwrap();
    weight.push(&vec![-2.0; 300 * 70]).await.unwrap();
    // What items would be without the bad data.
    let twin = trainer.adagrad("twin", DIM).await;
    for _ in 0..3 {
        push(&items, &ids()).await.unwrap();
        push(&twin, &[7]).await.unwrap();
    }
    push(&counted, &[1, 2]).await.unwrap();
    let old = items.pull(&ids()).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    let expected = place.rows("day-1", "items").await;
    // Bad data.
    push(&items, &ids()).await.unwrap();
    items.table.remove(&[5, 6]).await.unwrap();
    weight.push(&vec![-5.0; 300 * 70]).await.unwrap();

    let job = trainer.client.job("ml", in_step(1)).await.unwrap();
    let mut worker = job.worker(0).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let training = tokio::spawn({
        let (stop, users) = (Arc::clone(&stop), users.clone());
        async move {
            let mut steps = 0;
            while !stop.load(Ordering::Relaxed) {
                worker.push(&users.table, &[1, 2, 3], &[-1.0; 3 * DIM]).await.unwrap();
                worker.tick(b"").await.unwrap();
                steps += 1;
            }
            steps
        }
    });
    let dry = RestoreCheckpointRequest { dry_run: true, ..request(&place, "day-1", &["items"]) };
    let (plan, done) = restore(&cluster, 2, dry).await.unwrap();
    assert!(done.is_none() && plan.rows == ROWS && plan.replaced_tables == 1 && plan.fenced_workers == 0);
    let (_, done) =
        restore(&cluster, 2, request(&place, "day-1", &["items", "weight", "counted"])).await.unwrap();
    // Whoever has the table that went hears so from now on, and asks anew: nobody pushes to rows that are no more.
    let error = push(&items, &[1]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnknownTable, "{error}");
    let done = done.expect("done");
    assert_eq!(done.tables.iter().map(|table| table.rows).collect::<Vec<_>>()[..1], [ROWS]);
    stop.store(true, Ordering::Relaxed);
    let steps = training.await.expect("nobody was fenced, and no step failed");
    assert_eq!(users.pull(&[1, 2, 3]).await.unwrap(), [steps as f32; 3 * DIM], "broken promise");

    let items = trainer.table("items").await;
    assert_eq!(items.pull(&ids()).await.unwrap(), old, "broken promise");
    let weight = trainer.client.tensor("weight").await.unwrap();
    assert!(weight.pull_vec().await.unwrap().iter().all(|value| *value == 2.0));
    // What was counted counts on.
    let counted = trainer.table("counted").await;
    push(&counted, &[1]).await.unwrap();
    assert_eq!(counted.pull(&[1, 2]).await.unwrap(), [[1.0; DIM], [0.0; DIM]].concat(), "broken promise");
    assert_no_leftovers(&cluster).await;

    // The next checkpoint builds upon the one before, and has what was restored.
    let next = place.create(&cluster, 3, "day-2").await.unwrap();
    assert_eq!(next.parent, "day-1");
    assert_eq!(place.rows("day-2", "items").await, expected, "broken promise");
    // Optimizer state came back, too.
    push(&items, &[7]).await.unwrap();
    push(&twin, &[7]).await.unwrap();
    let trained = twin.pull(&[7]).await.unwrap();
    assert_eq!(items.pull(&[7]).await.unwrap(), trained, "broken promise");
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.restart(id);
    }
    cluster.wait_ready().await;
    assert_eq!(items.pull(&[7]).await.unwrap(), trained, "broken promise");
    assert_eq!(items.pull(&ids()[8..]).await.unwrap(), old[8 * DIM..], "broken promise");
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_restored_changes_nothing() {
    let cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let items = trainer.integers("items", DIM).await;
    push(&items, &ids()).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    push(&items, &ids()).await.unwrap();
    let error = restore(&cluster, 1, request(&place, "day-1", &["itmes"])).await.unwrap_err();
    assert!(error.message().contains("no table \"itmes\"; it has: items"), "{error}");
    let shards = RestoreCheckpointRequest { shards: 3, ..request(&place, "day-1", &["items"]) };
    assert!(restore(&cluster, 1, shards).await.is_err());
    let error = restore(&cluster, 1, request(&place, "day-1", &["items", "items"])).await.unwrap_err();
    assert!(error.message().contains("twice"), "{error}");

    let content = place.content("day-1").await;
    let run = content.files().into_iter().rfind(|file| file.kind == FileKind::Run).unwrap();
    let path = place.home.path().join("ckpt").join(run.path());
    let good = std::fs::read(&path).unwrap();
    let mut bad = good.clone();
    let at = bad.len() - 40;
    bad[at] ^= 1;
    std::fs::write(&path, &bad).unwrap();
    let error = restore(&cluster, 1, request(&place, "day-1", &["items"])).await.unwrap_err();
    assert!(error.message().contains(&run.path()), "{error}");
    assert_eq!(items.pull(&ids()).await.unwrap(), vec![2.0; ids().len() * DIM], "broken promise");
    assert_no_leftovers(&cluster).await;
    std::fs::write(&path, &good).unwrap();
    restore(&cluster, 2, request(&place, "day-1", &["items"])).await.unwrap();
    let items = trainer.table("items").await;
    assert_eq!(items.pull(&ids()).await.unwrap(), vec![1.0; ids().len() * DIM], "broken promise");
    // A table that was dropped comes back under its name.
    trainer.client.drop_table("items").await.unwrap();
    restore(&cluster, 1, request(&place, "day-1", &["items"])).await.unwrap();
    assert_eq!(trainer.table("items").await.pull(&[9]).await.unwrap(), [1.0; DIM], "broken promise");
    assert_no_leftovers(&cluster).await;
}

/// Rows that were old at the checkpoint are in it. They come back with the rest, are counted with it, and go only then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_are_to_go_do_not_go_from_what_is_restored() {
    let place = Place::new();
    let counting = Gate::new(place.home.path(), "part_loader::loaded");
    let options = |millis| {
        let environment = vec![Gate::environment(&[&counting])];
        Options { nodes: 1, replicas: 1, shards: 2, environment, ..Options::default() }
            .arg("--eviction-interval-ms", millis)
    };
    let eviction = Some(Eviction { expire_seconds: 1, ..Default::default() });
    {
        let cluster = Cluster::start(options(0)).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let items = trainer.create(TableDefinition { eviction, ..integers("items", DIM) }).await;
        push(&items, &ids()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        place.create(&cluster, 1, "day-1").await.unwrap();
    }
    let cluster = Cluster::start(options(20)).await;
    for tables in [&[][..], &["items"]] {
        counting.close();
        let evictions = async {
            counting.reached().await;
            // Evictions have many turns before anybody counts.
            tokio::time::sleep(Duration::from_millis(500)).await;
            counting.open();
        };
        let restored = restore(&cluster, 1, request(&place, "day-1", tables));
        let (restored, ()) = tokio::join!(restored, evictions);
        assert_eq!(restored.unwrap().1.expect("done").rows, ROWS);
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let items = trainer.table("items").await;
        eventually("rows whose time is up to go", || async {
            let left = items.pull(&ids()).await.unwrap().iter().filter(|weight| **weight != 0.0).count();
            if left == 0 { Ok(()) } else { Err(format!("{left} numbers")) }
        })
        .await;
    }
}

async fn killed_at(point: &str) {
    let mut cluster = Cluster::start(Options { shards: 3, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let items = trainer.integers("items", DIM).await;
    push(&items, &ids()).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    push(&items, &ids()).await.unwrap();
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.node_mut(id).start(Some(&format!("{point}=kill@1")));
    }
    cluster.wait_ready().await;
    restore(&cluster, 1, request(&place, "day-1", &["items"])).await.unwrap_err();
    wait_for_a_death(&mut cluster).await;
    assert_eq!(revive(&mut cluster).await, 1, "{point} was not passed");
    cluster.wait_ready().await;
    assert_no_leftovers(&cluster).await;
    assert_eq!(items.pull(&ids()).await.unwrap(), vec![2.0; ids().len() * DIM], "broken promise");
    // Nothing is in the way of another try.
    let again = eventually("a restore", || async {
        restore(&cluster, 2, request(&place, "day-1", &["items"])).await.map_err(|error| error.to_string())
    });
    again.await;
    let items = trainer.table("items").await;
    assert_eq!(items.pull(&ids()).await.unwrap(), vec![1.0; ids().len() * DIM], "broken promise");
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_when_the_tables_are_filled() {
    killed_at("some_tables::filled").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_before_they_get_their_names() {
    killed_at("some_tables::closed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_real_restore_removes_bookkeeping() {
    let options = Options { nodes: 1, replicas: 1, shards: 1, ..Options::default() };
    let (cluster, place) = (Cluster::start(options).await, Place::new());
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    trainer.integers("items", DIM).await;
    trainer.client.checkpoint(&place.url, "early", Default::default()).await.unwrap();
    trainer.integers("evershard.scheduled", DIM).await;
    for (dry_run, tables) in [(true, 2), (false, 1)] {
        restore(&cluster, 1, RestoreCheckpointRequest { dry_run, ..request(&place, "early", &[]) })
            .await
            .unwrap();
        let routing = cluster.routing(1).await.unwrap();
        assert_eq!(routing.tables.len(), tables);
    }
}
