//! Makes a new cluster old, without the time that this would take.
//!
//! Rows get their update counts as from an import. No call sets a job's clock, so the jobs come from a checkpoint whose
//! manifest is edited and then restored. `aged` describes the result.

use std::path::PathBuf;

use evershard::{CheckpointOptions, JobDefinition, PartitionProgress, StreamPartition};
use evershard_checkpoint::manifest::{self, Content, JobEntry, Standing};
use evershard_proto::push_body::steps_to_floats;
use prost::Message;

use super::jobs::Job;
use super::{aged, backups, tables};
use crate::error::ChaosError;
use crate::explore::finding::Outcome;
use crate::explore::history::Age;
use crate::explore::model::{Change, Contents, Family, encode};
use crate::explore::turn::Turn;
use crate::explore::world::{Handle, World};

/// The checkpoint before the edit, and after it.
const YOUNG: &str = "young";
const AGED: &str = "aged";
const HOUR_MS: u64 = 3_600_000;

type Edited<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(crate) async fn run(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    let Some(age) = world.setup.age else { return Ok(false) };
    for family in [Family::Momentum, Family::Half] {
        age_rows(turn, family).await?;
    }
    for job in Job::all() {
        job.open(turn, &world.client(), world.setup.workers).await?;
    }
    train_files(world, age).await?;
    let from = world.now();
    world.client().checkpoint(&world.url, YOUNG, CheckpointOptions::default()).await?;
    edit_target(world, age).await.map_err(|error| ChaosError::File {
        action: "edit",
        path: manifest_path(world, YOUNG),
        source: std::io::Error::other(error),
    })?;
    backups::keep(world, backups::verify(world, AGED.to_owned(), world.since(from), None).await?);
    backups::restore(turn, 0, 0).await?;
    // No replay crosses a restore. From this checkpoint on, replays cross the limits.
    backups::checkpoint(turn, false).await
}

/// Every row that a history writes gets an update count at the limit, or up to three below it.
async fn age_rows(turn: &Turn<'_>, family: Family) -> Outcome {
    let (world, name, ids) = (turn.world, family.name(), Vec::from_iter(0..tables::IDS));
    tables::write_once(turn, name, family, Change::Assign, &ids, 1.0).await?;
    let contents = world.model.borrow().current(name);
    if let (Some(Handle::Sparse(table)), Some(Contents::Rows(rows))) = (world.handle(name), contents) {
        let updates = |id: u64| u32::MAX - (id % 4) as u32;
        let state = vec![0.0; if family == Family::Momentum { table.dim() } else { 0 }];
        let row = |id: &u64| {
            [&encode(&[*id], table.dim(), 1.0)[..], &state, &steps_to_floats(updates(*id))].concat()
        };
        table.replace_begin(&ids, &Vec::from_iter(ids.iter().flat_map(row))).await?.wait().await?;
        rows.borrow_mut().set_updates(updates);
    }
    Ok(())
}

/// Trains all files of the old stream in one step.
async fn train_files(world: &World, age: Age) -> Outcome {
    let (mut worker, held) = aged::open_stream(world, age.stream_files).await?;
    let to_end = |file: &StreamPartition| PartitionProgress {
        partition: file.partition,
        offset: file.end,
        ..PartitionProgress::default()
    };
    worker.tick_with_progress(&[], held.iter().map(to_end).collect()).await?;
    Ok(worker.leave().await?)
}

fn manifest_path(world: &World, name: &str) -> PathBuf {
    world.dir.join(format!("checkpoints/manifests/{name}.json"))
}

/// Replaces [`YOUNG`] with [`AGED`], and with one checkpoint of its rows for each of the preceding hours.
async fn edit_target(world: &World, age: Age) -> Edited {
    let young = manifest::decode(&tokio::fs::read(manifest_path(world, YOUNG)).await?)?;
    tokio::fs::remove_file(manifest_path(world, YOUNG)).await?;
    let save = async |name: &str, content: Content| -> Edited {
        let bytes = manifest::encode(&Content { name: name.parse()?, ..content })?;
        Ok(tokio::fs::write(manifest_path(world, name), bytes).await?)
    };
    let mut old = Content { jobs: Vec::new(), ..young.clone() };
    for number in (0..age.checkpoints).rev() {
        let date = old.history.as_mut().map(|history| &mut history.date_ms);
        for time in [&mut old.created_ms, &mut old.state_ms].into_iter().chain(date) {
            *time = time.saturating_sub(HOUR_MS);
        }
        save(&aged::checkpoint_name(number), old.clone()).await?;
    }
    save(AGED, Content { jobs: age_jobs(&young.jobs, age)?, ..young }).await
}

/// Advances the jobs, and adds stopped ones of each mode.
fn age_jobs(young: &[JobEntry], age: Age) -> Edited<Vec<JobEntry>> {
    let stopped_at = |clock: u64, cursor: &[u8], job: &JobEntry| {
        let mut job = JobEntry { step: clock, ..job.clone() };
        for worker in &mut job.workers {
            (worker.clock, worker.barriers) = (clock, clock);
            (worker.cursor, worker.standing) = (cursor.to_vec(), Standing::Done);
        }
        job
    };
    let mut jobs = Vec::from_iter(young.iter().map(|job| stopped_at(age.clock, &[], job)));
    let unused = young.iter().map(|job| job.number + 1).max().unwrap_or(1);
    let templates = young.iter().filter(|job| job.name != aged::STREAM).cycle();
    for (((name, clock), template), number) in aged::stopped_jobs(age).zip(templates).zip(unused..) {
        let job = stopped_at(clock, name.as_bytes(), template);
        let definition = JobDefinition { name: name.clone(), ..JobDefinition::decode(&job.definition[..])? };
        let id = if job.id == 0 { 0 } else { rand::random() };
        jobs.push(JobEntry { name, number, id, definition: definition.encode_to_vec(), ..job });
    }
    jobs.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(jobs)
}
