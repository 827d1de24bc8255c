//! The checkpoint target as users have it: it fails now and then, is pruned, and also holds other programs' files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use evershard::{ErrorKind, RestoreOptions};
use evershard_proto::namespace::{DEFAULT, DIRECTORY};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;

use super::aged;
use super::backups::{self, is_in_the_way};
use super::faults::{Faulty, hold};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::turn::Turn;

/// Each resembles a file of Evershard's in its folder, name or contents.
const FOREIGN: [(&str, &str); 9] = [
    ("pruning/masks.pt", "weights"),
    ("pruning/0123456789abcdef0123456789abcdef.json", r#"{"sparsity":0.5}"#),
    ("writing/report.tex", "text"),
    ("writing/drafts/a-0123456789abcdef0123456789abcdef.json", r#"{"about":"a","process":1}"#),
    ("files/notes.txt#1", "a backup"),
    ("files/old/0123456789abcdef0123456789abcdef.run", "rows"),
    ("manifests/deployment.json", r#"{"kind":"Deployment"}"#),
    ("manifests/deployment.json#1", r#"{"kind":"Service"}"#),
    ("archive/readme.log", "text"),
];
/// The default namespace, and the one whose schedule prunes most often.
const SHARED_BY: [&str; 2] = [DEFAULT, "team-0-0"];
/// The failpoints before a request to a target takes effect, and after.
const POINTS: [&str; 2] = ["target::request", "target::reply"];
/// Failures that one fault can cause at each point.
const FAILURES_MAX: usize = 200;

fn directory(world_dir: &Path, namespace: &str) -> PathBuf {
    let root = world_dir.join("checkpoints");
    if namespace == DEFAULT { root } else { root.join(DIRECTORY).join(namespace) }
}

fn foreign_files(world_dir: &Path) -> impl Iterator<Item = (PathBuf, &'static str)> {
    let files =
        move |namespace| FOREIGN.map(|(path, text)| (directory(world_dir, namespace).join(path), text));
    SHARED_BY.into_iter().flat_map(files)
}

/// Creates the target, with foreign files that are older than any marker may be.
pub(crate) fn create(world_dir: &Path) -> io::Result<()> {
    for (path, text) in foreign_files(world_dir) {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(&path, text)?;
        File::options().write(true).open(path)?.set_modified(UNIX_EPOCH + Duration::from_secs(1))?;
    }
    Ok(())
}

/// Fails about one in `one_in` requests of all processes, and loses the replies of as many. Only the simulator can do that.
pub(crate) async fn fail(turn: &Turn<'_>, one_in: u32, millis: u64) -> Outcome<bool> {
    let (world, mut random) = (turn.world, StdRng::seed_from_u64(millis));
    let _faulty = Faulty::new(world);
    for point in POINTS {
        let gaps = Vec::from_iter((0..FAILURES_MAX).map(|_| random.random_range(0..2 * one_in.max(1) - 1)));
        if !world.settings.host.fail_at(point, &gaps) {
            return Ok(false);
        }
    }
    hold(turn, Duration::from_millis(millis)).await;
    Ok(POINTS.iter().all(|point| world.settings.host.fail_at(point, &[])))
}

/// Deletes the oldest checkpoints that no operation uses, and then the archived log that only they needed.
pub(crate) async fn prune(turn: &Turn<'_>, keep: usize) -> Outcome<bool> {
    let world = turn.world;
    let _catalog = world.catalog.read().await;
    backups::create(turn, false, true).await?;
    // A follower compares its copy with the checkpoint that it has found.
    let copy = world.lock("/copy").await;
    let mut older =
        world.checkpoints.borrow().iter().filter(|saved| !saved.is_replay).count().saturating_sub(keep);
    let mut names = Vec::new();
    world.checkpoints.borrow_mut().retain(|saved| {
        let goes = older > 0 && Rc::strong_count(saved) == 1;
        older = older.saturating_sub(usize::from(!saved.is_replay));
        names.extend(goes.then(|| saved.name.clone()));
        !goes
    });
    for name in &names {
        let is_gone = |text: &str| text.contains("no checkpoint");
        run(turn, &["checkpoint", "delete", name, "--from", &world.url, "--yes"], is_gone).await?;
        turn.progress();
    }
    drop(copy);
    let words = ["checkpoint", "prune", "--to", &world.url, "--keep-last=100000", "--archive", "--yes"];
    run(turn, &words, |_| false).await.map(|_| true)
}

/// Repeats a command while the target fails, and returns its output.
pub(super) async fn run(turn: &Turn<'_>, words: &[&str], is_done: impl Fn(&str) -> bool) -> Outcome<String> {
    let world = turn.world;
    loop {
        let from = world.now();
        let reply = world.ctl(words).await?;
        if reply.is_success() || is_done(&reply.text()) {
            return Ok(reply.stdout);
        }
        if reply.code != Some(3) || !world.was_disturbed(from).await {
            return Err(Stop::failed(format_args!("{words:?} failed without a fault: {}", reply.text())));
        }
        turn.wait_for(reply.text()).await;
    }
}

#[derive(Deserialize)]
struct Listing {
    checkpoints: Vec<Listed>,
}

#[derive(Deserialize)]
pub(super) struct Listed {
    pub(super) name: String,
    /// By job.
    pub(super) steps: BTreeMap<String, u64>,
    /// The jobs whose local state it lacks.
    #[serde(default)]
    pub(super) incomplete: Vec<String>,
}

/// The newest last.
pub(super) async fn listing(turn: &Turn<'_>, namespace: &str) -> Outcome<Vec<Listed>> {
    let words = ["--namespace", namespace, "checkpoint", "list", "--from", &turn.world.url, "--output=json"];
    let listing: Listing = serde_json::from_str(&run(turn, &words, |_| false).await?)
        .map_err(|error| Stop::failed(format_args!("cannot read the list of checkpoints: {error}")))?;
    Ok(listing.checkpoints)
}

async fn list(turn: &Turn<'_>, namespace: &str) -> Outcome<Vec<String>> {
    Ok(listing(turn, namespace).await?.into_iter().map(|listed| listed.name).collect())
}

/// The foreign files remain, every checkpoint that succeeded is listed in the order of its state, and every listed one restores.
pub(crate) async fn audit(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    for (path, text) in foreign_files(&world.dir) {
        if std::fs::read_to_string(&path).ok().as_deref() != Some(text) {
            return Err(Stop::wrong("target", format_args!("{} was deleted or changed", path.display())));
        }
    }
    if backups::is_too_large(world) {
        return Ok(true);
    }
    expect_order(turn).await?;
    let tenants = world.tenants.borrow().used.clone();
    let copied = BTreeSet::from_iter(tenants.values().flat_map(|tenant| tenant.copied.borrow().clone()));
    for namespace in tenants.values().map(|tenant| tenant.namespace.as_str()).chain([DEFAULT]) {
        let mut names = list(turn, namespace).await?;
        if namespace == DEFAULT {
            // The old checkpoints share all their files, so one restore stands for all.
            let old = aged::check_listing(world, &names)?;
            names.drain(..old.saturating_sub(1));
        }
        for name in names {
            // The history has copied it there, perhaps while its files were pruned.
            if !copied.contains(&directory(&world.dir, namespace).join(format!("manifests/{name}.json"))) {
                expect_restorable(turn, namespace, &name).await?;
            }
        }
    }
    Ok(true)
}

/// Every checkpoint of the default namespace is listed, and the last one has the newest state.
pub(super) async fn expect_order(turn: &Turn<'_>) -> Outcome {
    let (world, all) = (turn.world, turn.world.checkpoints.borrow().clone());
    let names = list(turn, DEFAULT).await?;
    let place = |name: &String| {
        let found = names.iter().position(|listed| listed == name);
        found.ok_or_else(|| Stop::wrong("target", format_args!("{name} succeeded, and is not in {names:?}")))
    };
    let Some(newest) = all.iter().find(|saved| Some(&saved.name) == names.last()) else {
        return all.iter().try_for_each(|saved| place(&saved.name).map(drop));
    };
    for saved in &all {
        place(&saved.name)?;
        // A replay may also end after the checkpoints that it has no change beyond.
        if !saved.is_replay && saved.window.from > newest.window.to && !world.watch.borrow().has_lost_entries
        {
            let what = format_args!("{} is listed as the newest, but {} is newer", newest.name, saved.name);
            return Err(Stop::wrong("target", what));
        }
    }
    Ok(())
}

/// Restores into a scratch namespace. The restore itself compares the rows with the manifest's digests.
async fn expect_restorable(turn: &Turn<'_>, namespace: &str, name: &str) -> Outcome {
    let world = turn.world;
    let client = world.connect_to(&world.unique_name("drill")).await?;
    let done = loop {
        let from = world.now();
        let error =
            match client.restore_from(Some(namespace), &world.url, name, RestoreOptions::default()).await {
                Ok(done) => break Some(done),
                Err(error) => error,
            };
        if !list(turn, namespace).await?.iter().any(|listed| listed == name) {
            // Its schedule has pruned it meanwhile.
            break None;
        }
        if error.kind() == ErrorKind::Corrupt || !(is_in_the_way(&error) || world.was_disturbed(from).await) {
            return Err(Stop::wrong(
                "target",
                format_args!("{name} of {namespace} does not restore: {error}"),
            ));
        }
        turn.wait_for(format_args!("the restore of {name}: {error}")).await;
    };
    let saved_at =
        world.checkpoints.borrow().iter().find(|saved| saved.name == name).map(|saved| saved.window.to);
    if let Some(time) = saved_at.filter(|_| namespace == DEFAULT) {
        aged::check_jobs(world, &client, time).await?;
    }
    for job in done.iter().flat_map(|done| &done.jobs) {
        client.remove_job(job).await?;
        turn.progress();
    }
    for table in done.iter().flat_map(|done| &done.tables) {
        client.drop_table(&table.name).await?;
    }
    client.close().await;
    world.comparisons.update(|count| count + 1);
    turn.progress();
    Ok(())
}
