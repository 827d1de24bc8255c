//! What an aged cluster has from its past, and the checks that it keeps it. They pass at once for any other cluster.
//!
//! The update counts of rows are in the model, which compares them with every checkpoint and replay.

use std::collections::BTreeMap;

use evershard::streams::{SourcePartition, Streams, SyncStreamRequest};
use evershard::{Client, JobDescription, JobOptions, StreamPartition, Worker, WorkerDescription};

use super::tables::IDS;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::history::Age;
use crate::explore::model::{Family, Time};
use crate::explore::turn::Turn;
use crate::explore::world::{Handle, World};

/// The job that has trained all the old files.
pub(super) const STREAM: &str = "old-stream";
const SUBJECT: &str = "age";

/// Their names, which are also their cursors, and their clocks, which lie on both sides of the limit.
pub(super) fn stopped_jobs(age: Age) -> impl Iterator<Item = (String, u64)> {
    (0..age.stopped_jobs).map(move |number| (format!("old-job-{number}"), age.clock + number))
}

/// The oldest is number 0.
pub(super) fn checkpoint_name(number: u64) -> String {
    format!("old-{number}")
}

/// All but the first few have more than 2^32 events.
fn file(number: u64) -> SourcePartition {
    SourcePartition {
        name: format!("file-{number}"),
        end: (1 << 32) - 4 + number,
        ..SourcePartition::default()
    }
}

/// Joins the old stream, whose source lists this many files. Returns the worker and the files that it holds.
pub(super) async fn open_stream(world: &World, files: u64) -> Outcome<(Worker, Vec<StreamPartition>)> {
    let worker = world.client().job(STREAM, JobOptions::default()).await?.worker(0).await?;
    let seen = (0..files).map(file).collect();
    let request = SyncStreamRequest { clock: worker.clock(), seen, ..SyncStreamRequest::default() };
    let held = Streams::of(&worker).sync(request).await?.held;
    Ok((worker, held))
}

fn was_redeployed_by(world: &World, time: Time) -> bool {
    world.redeployed.get().is_some_and(|redeployed| redeployed <= time)
}

/// The old jobs that the state of `time` may lack.
pub(super) fn jobs_lost_by(world: &World, time: Time) -> Vec<String> {
    let names = |age| stopped_jobs(age).map(|(name, _)| name).chain([STREAM.to_owned()]);
    world.setup.age.filter(|_| was_redeployed_by(world, time)).into_iter().flat_map(names).collect()
}

/// Checks the jobs of a namespace that has the default one's state of `time`.
pub(super) async fn check_jobs(world: &World, client: &Client, time: Time) -> Outcome {
    let Some(age) = world.setup.age else { return Ok(()) };
    let jobs = client.jobs(None).await?;
    world.comparisons.update(|count| count + 1);
    compare_jobs(age, &jobs, was_redeployed_by(world, time)).map_err(|error| Stop::wrong(SUBJECT, error))
}

fn compare_jobs(age: Age, jobs: &[JobDescription], may_lack: bool) -> Result<(), String> {
    let jobs = BTreeMap::from_iter(
        jobs.iter().filter_map(|job| Some((job.definition.as_ref()?.name.as_str(), job))),
    );
    let find = |name: &str| match jobs.get(name) {
        None if !may_lack => Err(format!("job {name} is missing")),
        found => Ok(found),
    };
    for (name, clock) in stopped_jobs(age) {
        let is_kept = |worker: &WorkerDescription| {
            (worker.clock, worker.barriers) == (clock, clock) && worker.cursor == name.as_bytes()
        };
        if let Some(job) =
            find(&name)?.filter(|job| job.workers.is_empty() || !job.workers.iter().all(is_kept))
        {
            return Err(format!("job {name} stopped at step {clock}, and now has {:?}", job.workers));
        }
    }
    // No history passes a barrier, so their count is the clock that a job started with, also if it was created again.
    for (name, job) in &jobs {
        if let Some(worker) = job.workers.iter().find(|worker| worker.clock < worker.barriers) {
            return Err(format!("the clock of job {name} fell from {} to {}", worker.barriers, worker.clock));
        }
    }
    let Some(job) = find(STREAM)? else { return Ok(()) };
    let offsets = BTreeMap::from_iter(job.stream.iter().map(|file| (&file.name, file.offset)));
    match (0..age.stream_files).map(file).find(|file| offsets.get(&file.name) != Some(&file.end)) {
        Some(SourcePartition { name, end, .. }) => {
            Err(format!("{name} was trained to {end}, and now has offset {:?}", offsets.get(&name)))
        }
        None => Ok(()),
    }
}

/// The old checkpoints are listed first, in their order. Returns their count.
pub(super) fn check_listing(world: &World, names: &[String]) -> Outcome<usize> {
    let old = Vec::from_iter((0..world.setup.age.map_or(0, |age| age.checkpoints)).map(checkpoint_name));
    if !names.starts_with(&old) {
        return Err(Stop::wrong(
            SUBJECT,
            format_args!("{} old checkpoints do not begin {names:?}", old.len()),
        ));
    }
    Ok(old.len())
}

/// Checks the old jobs, and that the old stream and rows still train. The model no longer applies afterwards.
pub(crate) async fn audit(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    let Some(age) = world.setup.age else { return Ok(false) };
    check_jobs(world, &world.client(), world.now()).await?;
    if !was_redeployed_by(world, world.now()) {
        let (worker, held) = open_stream(world, age.stream_files + 1).await?;
        let due =
            Vec::from_iter(held.into_iter().filter(|file| file.offset < file.end).map(|file| file.name));
        if due != [file(age.stream_files).name] {
            return Err(Stop::wrong(SUBJECT, format_args!("one file is new, but {due:?} are to be trained")));
        }
        worker.leave().await?;
    }
    check_rounding(turn).await?;
    Ok(true)
}

/// Pushes half the distance between two bf16 values, many times. No weight may round the same way every time.
async fn check_rounding(turn: &Turn<'_>) -> Outcome {
    /// One history in a billion then fails by chance.
    const PUSHES: u8 = 40;
    const SPACING: f32 = 1.0 / 128.0;
    let Some(Handle::Sparse(table)) = turn.world.handle(Family::Half.name()) else { return Ok(()) };
    let ids = Vec::from_iter(0..IDS);
    let filled = |value: f32| vec![value; ids.len() * table.dim()];
    // This keeps the update counts.
    table.assign(&ids, &filled(1.0)).await?;
    for _ in 0..PUSHES {
        table.push(&ids, &filled(-SPACING / 2.0)).await?;
        turn.progress();
    }
    let (weights, mixed) = (table.pull_vec(&ids).await?, 1.0 + SPACING..1.0 + f32::from(PUSHES) * SPACING);
    turn.world.comparisons.update(|count| count + 1);
    match weights.iter().filter(|weight| !mixed.contains(*weight)).count() {
        0 => Ok(()),
        stuck => {
            Err(Stop::wrong(SUBJECT, format_args!("{stuck} bf16 weights rounded one way {PUSHES} times")))
        }
    }
}
