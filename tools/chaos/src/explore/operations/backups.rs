//! Checkpoints, restores, replays and incremental exports.
//!
//! Every checkpoint is exported and compared with the model when it is made. A restore must then bring back exactly
//! that state, including what an export does not show: optimizer state, admission counts, ages and job positions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use evershard::{CheckpointOptions, Error, ErrorKind, RestoreDone, RestoreOptions};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::jobs::Job;
use super::tables::{self, Reading};
use super::{aged, resident};
use crate::explore::ctl::{Exported, read_export};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Contents, Family, Rows, Time, Window};
use crate::explore::turn::Turn;
use crate::explore::world::{EVICTION_INTERVAL, Saved, World};

/// The precision that is expected of `--to-time`.
const CLOCK_ERROR: Duration = Duration::from_millis(250);
/// Between two attempts to read a target that fails.
const TARGET_POLL: Duration = Duration::from_millis(200);
/// Chooses the oldest checkpoint that fits.
pub(crate) const OLDEST: u32 = u32::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Until {
    /// This many steps before a BSP job's last. Without steps since the checkpoint, the present.
    StepsBack(u32),
    /// This share of the time from the checkpoint to the present.
    Percent(u32),
}

/// A checkpoint has a file for each table and shard. Tens of thousands would take minutes per step.
pub(crate) fn is_too_large(world: &World) -> bool {
    world.handles.borrow().len() * world.setup.shards as usize > 5000
}

/// Whether a checkpoint or a restore was refused, with nothing changed, because a restore or a change of a table is in progress.
pub(super) fn is_in_the_way(error: &Error) -> bool {
    let causes = ["is being restored", "are being restored", "restore is in progress", "is still being made"];
    error.kind() == ErrorKind::Unavailable && causes.iter().any(|cause| error.to_string().contains(cause))
}

pub(crate) async fn checkpoint(turn: &Turn<'_>, base: bool) -> Outcome<bool> {
    let _catalog = turn.world.catalog.read().await;
    create(turn, base, true).await?;
    Ok(true)
}

/// A checkpoint may fail only during a restore, or if the cluster was disturbed. The caller holds the catalog lock.
pub(super) async fn create(turn: &Turn<'_>, base: bool, begins_turn: bool) -> Outcome<Rc<Saved>> {
    let world = turn.world;
    if begins_turn {
        turn.begin();
    }
    loop {
        let (name, from) = (world.unique_name("checkpoint"), world.now());
        let options = CheckpointOptions { base, ..CheckpointOptions::default() };
        let created = world.client().checkpoint(&world.url, &name, options).await;
        let window = world.since(from);
        match created {
            Ok(_) => {
                let mut saved = verify(world, name, window, None).await?;
                resident::check_checkpoint(world, &saved).await?;
                saved.is_replayable = world.setup.archive;
                turn.progress();
                return Ok(keep(world, saved));
            }
            Err(error) if is_in_the_way(&error) || world.was_disturbed(from).await => {
                turn.wait_for(format_args!("a checkpoint: {error}")).await
            }
            Err(error) => {
                return Err(Stop::failed(format_args!("a checkpoint failed without a fault: {error}")));
            }
        }
    }
}

pub(super) fn keep(world: &World, saved: Saved) -> Rc<Saved> {
    let saved = Rc::new(saved);
    world.checkpoints.borrow_mut().push(Rc::clone(&saved));
    saved
}

pub(super) async fn export(world: &World, name: &str, more: &[&str]) -> Outcome<BTreeMap<String, Exported>> {
    let out = world.dir.join(world.unique_name("export"));
    let words = ["checkpoint", "export", name, "--from", &world.url, "--format", "safetensors", "--out"];
    loop {
        let from = world.now();
        let reply = world.ctl(&[&words[..], &[&out.to_string_lossy()], more].concat()).await?;
        if reply.is_success() {
            break;
        }
        if reply.code != Some(3) || !world.was_disturbed(from).await {
            return Err(Stop::failed(format_args!("cannot export {name} {more:?}: {}", reply.text())));
        }
        sleep(TARGET_POLL).await;
    }
    let tables = read_export(&out.join(format!("{name}.safetensors"))).await?;
    // What is left goes with the history's directory.
    let _ = tokio::fs::remove_dir_all(out).await;
    Ok(tables)
}

/// Compares a checkpoint with the model. `step` names the BSP job and the step that it was replayed to.
pub(super) async fn verify(
    world: &World,
    name: String,
    window: Window,
    step: Option<(&str, u64)>,
) -> Outcome<Saved> {
    world.log(format_args!("    {name} is of {window:.2?}, step {step:?}"));
    let flags = world.setup.age.map(|_| "--with-slots");
    let mut exported = export(world, &name, flags.as_slice()).await?;
    let model = world.model.borrow();
    let mut tables = BTreeMap::new();
    for table in model.names().into_iter().chain(exported.keys().cloned()).collect::<BTreeSet<String>>() {
        let (seen, updates) =
            exported.remove(&table).map(|exported| (exported.rows, exported.updates)).unzip();
        let step = step.filter(|(job, _)| *job == table).map(|(_, step)| step);
        let resolved = model.resolve(&table, window, step, seen.as_ref());
        let wrong = |error: String| Stop::wrong(&table, format_args!("in {name}, {error}"));
        let contents = resolved.map_err(wrong)?;
        if let (Some(Contents::Rows(rows)), Some(updates)) = (&contents, updates) {
            rows.borrow().check_updates(&updates).map_err(wrong)?;
        }
        world.comparisons.update(|count| count + 1);
        tables.extend(seen.zip(contents).map(|both| (table, both)));
    }
    Ok(Saved {
        name,
        tables,
        window,
        era: world.era.get(),
        is_replayable: false,
        is_replay: false,
        inexact: Vec::new(),
    })
}

/// The `pick`-th newest checkpoint that fits, after creating one if none does. The caller holds the catalog lock.
async fn choose(turn: &Turn<'_>, pick: u32, fits: impl Fn(&Saved) -> bool) -> Outcome<Rc<Saved>> {
    loop {
        let all: Vec<_> =
            turn.world.checkpoints.borrow().iter().rev().filter(|one| fits(one)).cloned().collect();
        if !all.is_empty() {
            let at = if pick == OLDEST { all.len() - 1 } else { pick as usize % all.len() };
            return Ok(Rc::clone(&all[at]));
        }
        create(turn, false, false).await?;
    }
}

/// Restores the default namespace, onto `shards` shards unless that is 0.
/// Reads and writes go on, and so do workers until the restore fences them.
pub(crate) async fn restore(turn: &Turn<'_>, pick: u32, shards: u32) -> Outcome<bool> {
    let world = turn.world;
    let _catalog = world.catalog.write().await;
    let saved = choose(turn, pick, |_| true).await?;
    world.era.update(|era| era + 1);
    let extra: Vec<String> =
        world.handles.borrow().keys().filter(|t| !saved.tables.contains_key(*t)).cloned().collect();
    for table in extra {
        remove_with_job(world, &table).await?;
        turn.progress();
    }
    let groups: Vec<u64> = world.look().await.shards().iter().map(|shard| shard.group).collect();
    let (from, names) = (world.now(), saved.tables.keys().cloned().collect::<Vec<String>>());
    let done =
        run_restore(turn, &saved, &names, RestoreOptions { shards, ..RestoreOptions::default() }).await?;
    let has_new_shards = async || {
        let is_new = world.look().await.shards().first().is_some_and(|shard| !groups.contains(&shard.group));
        is_new.then_some(()).ok_or("the restored shards".to_owned())
    };
    // Beside other namespaces, the shards stay and never stop serving.
    if done.away_ms > 0.0 {
        turn.until(has_new_shards).await;
        world.note_topology_change();
    }
    adopt(turn, &done, from).await?;
    aged::check_jobs(world, &world.client(), saved.window.to).await?;
    for job in &saved.inexact {
        remove_with_job(world, job).await?;
    }
    Ok(true)
}

pub(crate) async fn restore_table(turn: &Turn<'_>, pick: u32, table: u32) -> Outcome<bool> {
    let world = turn.world;
    let _catalog = world.catalog.read().await;
    let table_of = |saved: &Saved| tables::pick_table(saved.tables.keys(), table);
    let plain = Family::Plain.name();
    if world.checkpoints.borrow().iter().all(|saved| table_of(saved).is_none()) {
        tables::ensure(world, plain, Family::Plain, Rows::new(Family::Plain).into()).await?;
    }
    let lock = tables::lock_name(world, plain).await;
    if world.handle(plain).is_none()
        && world.checkpoints.borrow().iter().all(|saved| table_of(saved).is_none())
    {
        return Ok(false);
    }
    let saved = choose(turn, pick, |saved| table_of(saved).is_some()).await?;
    drop(lock);
    let Some(name) = table_of(&saved) else { return Ok(false) };
    let _name = tables::lock_name(world, &name).await;
    let (from, names) = (world.now(), vec![name]);
    let options = RestoreOptions { tables: names.clone(), ..RestoreOptions::default() };
    let done = run_restore(turn, &saved, &names, options).await?;
    adopt(turn, &done, from).await?;
    Ok(true)
}

/// Repeats a restore until it succeeds, because a failed call leaves its outcome unknown.
async fn run_restore(
    turn: &Turn<'_>,
    saved: &Saved,
    names: &[String],
    mut options: RestoreOptions,
) -> Outcome<RestoreDone> {
    let world = turn.world;
    world.log(format_args!("    restoring {} with {options:?}", saved.name));
    turn.begin();
    for name in names {
        let contents = saved.tables.get(name).map(|(_, contents)| contents.restored(world.now()));
        world.model.borrow_mut().begin_change(name, contents, world.now());
    }
    loop {
        let error = match world.client().restore(&world.url, &saved.name, options.clone()).await {
            Ok(done) => return Ok(done),
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Internal) => {
                return Err(error.into());
            }
            Err(error) => error,
        };
        // Only a cluster without other namespaces gets new shards.
        if error.kind() == ErrorKind::Invalid {
            options.shards = 0;
        }
        // The checkpoint can have a job's table from just before the job was created.
        if error.kind() == ErrorKind::Conflict && options.tables.is_empty() {
            let jobs = Job::all().map(Job::name).chain(resident::JOBS.map(str::to_owned));
            for job in jobs.chain(aged::jobs_lost_by(world, saved.window.to)) {
                remove_job(world, &job).await?;
            }
        }
        turn.wait_for(format_args!("the restore of {}: {error}", saved.name)).await;
    }
}

/// Opens and checks the restored tables, once eviction has had a turn.
async fn adopt(turn: &Turn<'_>, done: &RestoreDone, from: Time) -> Outcome {
    let world = turn.world;
    for table in &done.tables {
        tables::reopen(turn, &table.name, table.number).await;
        world.model.borrow_mut().end_change(&table.name, world.now());
        if let Some(Contents::Rows(rows)) = world.model.borrow().current(&table.name) {
            rows.borrow_mut().is_transplanted |= done.away_ms == 0.0;
        }
        if table.name == Family::MaxRows.name() {
            tables::apply_cap(world, from);
        }
    }
    sleep(2 * EVICTION_INTERVAL).await;
    tables::check_all(turn, Reading::Scan).await
}

/// Removes a job, and any other that trains its table.
pub(super) async fn remove_job(world: &World, name: &str) -> Outcome {
    let rival = resident::JOBS.contains(&name).then(|| resident::rival_of(name));
    for job in [name].into_iter().chain(rival.as_deref()) {
        match world.client().remove_job(job).await {
            Err(error) if error.kind() != ErrorKind::UnknownJob => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

async fn remove_with_job(world: &World, table: &str) -> Outcome {
    if table.starts_with("job-") {
        remove_job(world, table).await?;
    }
    tables::drop_table(world, table).await.map(drop)
}

#[derive(Deserialize)]
struct Replayed {
    jobs: Vec<ReplayedJob>,
}

#[derive(Deserialize)]
struct ReplayedJob {
    name: String,
    exact: bool,
}

/// Replays a checkpoint to a later point. Later restores can choose the result.
pub(crate) async fn replay(turn: &Turn<'_>, pick: u32, until: Until) -> Outcome<bool> {
    let world = turn.world;
    if !world.setup.archive {
        return Ok(false);
    }
    let _catalog = world.catalog.read().await;
    let base = choose(turn, pick, |saved| saved.is_replayable && saved.era == world.era.get()).await?;
    turn.begin();
    let (step, percent) = match until {
        Until::StepsBack(back) => (choose_step(world, base.window.to, back), 100),
        Until::Percent(percent) => (None, percent.min(100)),
    };
    let time = base.window.to + (world.now() - base.window.to) * percent / 100 + CLOCK_ERROR;
    let (flag, point, window) = match &step {
        Some((job, step, window)) => ("--to-step", format!("{job}:{step}"), *window),
        None => {
            let window = Window { from: time - CLOCK_ERROR, to: time + CLOCK_ERROR };
            sleep(window.to.saturating_sub(world.now())).await;
            ("--to-time", world.unix_millis(time).to_string(), window)
        }
    };
    let name = world.unique_name("replay");
    let words = [
        "checkpoint",
        "replay",
        &base.name,
        "--from",
        &world.url,
        flag,
        &point,
        "--as",
        &name,
        "--output=json",
    ];
    let replayed: Replayed = loop {
        let from = world.now();
        let reply = world.ctl(&words).await?;
        let problem = format!("the replay of {} {flag} {point}: {}", base.name, reply.text());
        if step.is_none() && world.watch.borrow().clock_wrong_until > base.window.from {
            world.log(format_args!("    not judged, because a wall clock was wrong: {problem}"));
            return Ok(false);
        }
        // The archive can lag while a fault lasts.
        let may_fail = reply.code == Some(3) || world.was_disturbed(from).await;
        match serde_json::from_str(&reply.stdout) {
            Ok(replayed) if reply.is_success() => break replayed,
            // The archive keeps the lost entries, so it lacks the new ones that have their indexes.
            _ if world.watch.borrow().has_lost_entries
                && (problem.contains("has another history")
                    || problem.contains("recovery lose later ones")) =>
            {
                return Ok(false);
            }
            _ if problem.contains("restarted before they archived")
                && world.was_disturbed(Time::ZERO).await =>
            {
                return Ok(false);
            }
            // A group that was created under a fast clock keeps that time.
            _ if !world.watch.borrow().clock_wrong_until.is_zero()
                && step.is_none()
                && (problem.contains("dated in the future") || problem.contains("at a later point")) =>
            {
                world.log(format_args!("    not judged, because a wall clock was wrong: {problem}"));
                return Ok(false);
            }
            _ if world.watch.borrow().has_trimmed_archive
                && ["missing", "lacks the log", "older than the archive"]
                    .iter()
                    .any(|gap| problem.contains(gap)) =>
            {
                return Ok(false);
            }
            _ if may_fail => turn.wait_for(problem).await,
            _ => return Err(Stop::failed(problem)),
        }
    };
    let mut saved =
        verify(world, name, window, step.as_ref().map(|(job, step, _)| (job.as_str(), *step))).await?;
    saved.is_replay = true;
    saved.inexact = replayed.jobs.into_iter().filter(|job| !job.exact).map(|job| job.name).collect();
    keep(world, saved);
    Ok(true)
}

/// A BSP step after `since`, `back` steps before the latest.
fn choose_step(world: &World, since: Time, back: u32) -> Option<(String, u64, Window)> {
    let mut steps = Vec::new();
    for job in Job::all().map(Job::name) {
        if let Some(Contents::Samples(samples)) = world.model.borrow().current(&job) {
            steps.extend(
                samples.borrow().steps_after(since).into_iter().map(|(step, at)| (job.clone(), step, at)),
            );
        }
    }
    steps.sort_by_key(|(_, _, window)| std::cmp::Reverse(window.to));
    steps.get(back as usize % steps.len().max(1)).cloned()
}

/// Takes a checkpoint, and checks that its changes since an earlier one turn that one's export into its own.
pub(crate) async fn export_since(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let world = turn.world;
    let _catalog = world.catalog.read().await;
    let earlier = choose(turn, pick, |_| true).await?;
    let later = create(turn, false, true).await?;
    let mut changes = export(world, &later.name, &["--since", &earlier.name]).await?;
    for table in later.tables.keys().chain(changes.keys()).cloned().collect::<BTreeSet<String>>() {
        let patched = changes.remove(&table).map(|Exported { rows, removed, .. }| {
            let mut all = earlier.tables.get(&table).map(|(seen, _)| seen.clone()).unwrap_or_default();
            for id in removed {
                all.remove(&id);
            }
            all.extend(rows);
            all
        });
        world.comparisons.update(|count| count + 1);
        if patched.as_ref() != later.tables.get(&table).map(|(seen, _)| seen) {
            let problem =
                format!("the export of {} --since {} does not give its rows", later.name, earlier.name);
            return Err(Stop::wrong(&table, problem));
        }
    }
    Ok(true)
}
