//! A job that trains on resident rows, whose worker can die, beside other clients that write to its table.
//!
//! The table is in the model (`model::Spans`), so every read, checkpoint, restore and replay checks it too. In addition:
//! - each lookup has all of the worker's earlier steps, and every write that was acknowledged before it;
//! - at each join, at the end and in each checkpoint, the table has exactly the steps before the job's clock;
//! - a live worker keeps its hold, and a dead one's ends without a successor.

mod trainer;
mod writers;

use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use evershard::{Client, Encoding, Error, JobOptions, ScanOptions, Table, Worker};
use evershard_checkpoint::manifest;
use evershard_proto::cluster_version::CLUSTER_VERSION_RESIDENT_ROWS;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::tables;
use crate::explore::ctl::add_rows;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Contents, Family, NEVER, Seen, Spans};
use crate::explore::turn::Turn;
use crate::explore::world::{Handle, Saved, World};

/// Each has a table of the same name.
pub(super) const JOBS: [&str; 2] = ["job-resident", "job-resident-wide"];
const NARROW_ROWS: u64 = 32;
/// Of 1 KiB. A few steps change more than fit in one part for each shard.
const WIDE_ROWS: u64 = 768;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Training {
    /// Its spans can have several parts on a shard.
    pub(crate) is_wide: bool,
    /// About this share of the table fits in the cache.
    pub(crate) cache_percent: u32,
    /// In the background it trains more, until it is released.
    pub(crate) steps: u32,
    pub(crate) span_steps_max: u32,
    pub(crate) others: Others,
    pub(crate) death: Option<Death>,
    /// The seed of its spans' lengths, prefetches and pauses.
    pub(crate) salt: u64,
}

/// How other clients write to the table meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Others {
    None,
    Add,
    /// The steps of another BSP job.
    Step,
    Both,
}

/// The first worker dies `after_ms` after its commit number `commit` has begun, counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Death {
    pub(crate) commit: u32,
    pub(crate) after_ms: u64,
    /// Without it, the replacement comes when another client's write shows that the hold has ended.
    pub(crate) replace_after_ms: Option<u64>,
}

/// The other job that trains the table of `job`.
pub(super) fn rival_of(job: &str) -> String {
    format!("{job}-rival")
}

/// Why a worker or a writer stops early.
enum Failure {
    /// A fault or a restore may excuse it.
    Call(Error),
    Stop(Stop),
}

type Attempt<T = ()> = Result<T, Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Call(error)
    }
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Self {
        Failure::Stop(stop)
    }
}

/// What the trainer and the writers of one operation share.
struct Run<'a> {
    turn: &'a Turn<'a>,
    training: Training,
    name: &'static str,
    rows: u64,
    table: Table,
    spans: Rc<RefCell<Spans>>,
    era: u64,
    has_trained: CancellationToken,
}

/// One worker process.
struct Member {
    client: Client,
    worker: Worker,
}

pub(crate) async fn train(turn: &Turn<'_>, training: Training) -> Outcome<bool> {
    let (world, name) = (turn.world, JOBS[usize::from(training.is_wide)]);
    let _job = world.lock(name).await;
    let catalog = world.catalog.read().await;
    if world.client().admin().confirmed_routing().await?.cluster_version < CLUSTER_VERSION_RESIDENT_ROWS {
        return Ok(false);
    }
    world.model.borrow_mut().trained.insert(name.to_owned(), NEVER);
    let (family, rows) =
        if training.is_wide { (Family::Bulk, WIDE_ROWS) } else { (Family::Plain, NARROW_ROWS) };
    let handle = tables::ensure(world, name, family, Spans::new(rows).into()).await?;
    let (Handle::Sparse(table), Some(Contents::Spans(spans))) = (handle, world.model.borrow().current(name))
    else {
        return Ok(false);
    };
    let (era, has_trained) = (world.era.get(), CancellationToken::new());
    let run = Run { turn, training, name, rows, table, spans, era, has_trained };
    let first = run.join_trainer().await?;
    drop(catalog);
    turn.is_load.set(true);
    turn.begin();
    tokio::try_join!(trainer::run(&run, first), writers::add(&run), writers::step(&run))?;
    let _catalog = world.catalog.read().await;
    if !run.is_restored() {
        run.check_end().await?;
    }
    world.model.borrow_mut().trained.insert(name.to_owned(), world.now());
    Ok(true)
}

impl Run<'_> {
    /// Whether a restore has begun, which fences the workers and replaces the table.
    fn is_restored(&self) -> bool {
        self.turn.world.era.get() != self.era
    }

    fn wrong(&self, what: impl Display) -> Stop {
        Stop::wrong(self.name, what)
    }

    /// The caller holds the catalog lock.
    async fn join(&self, job: &str) -> Outcome<Member> {
        let (client, setup) = (self.turn.world.connect().await?, &self.turn.world.setup);
        let options = JobOptions { lease: Duration::from_secs(setup.lease_seconds), ..JobOptions::default() };
        let sums = if setup.has_bf16_sums { Encoding::Bf16 } else { Encoding::F32 };
        let worker = client.job_with_sums(job, options, sums).await?.worker(0).await?;
        Ok(Member { client, worker })
    }

    /// The caller holds the catalog lock.
    async fn join_trainer(&self) -> Outcome<Member> {
        let member = self.join(self.name).await?;
        self.check_at(member.worker.clock(), member.worker.cursor()).await?;
        Ok(member)
    }

    async fn check_end(&self) -> Outcome {
        let jobs = self.turn.world.client().jobs(Some(self.name)).await?;
        let worker = jobs.iter().flat_map(|job| &job.workers).next();
        let worker = worker.ok_or_else(|| self.wrong("its job is not listed"))?;
        self.check_at(worker.clock, &worker.cursor).await
    }

    /// The cursor and the table are those of `clock`. No commit may be in flight.
    async fn check_at(&self, clock: u64, cursor: &[u8]) -> Outcome {
        let (world, from) = (self.turn.world, self.turn.world.now());
        if cursor.try_into().map_or(0, u64::from_le_bytes) != clock {
            return Err(self.wrong(format_args!("its job has cursor {cursor:?} at step {clock}")));
        }
        self.spans.borrow_mut().reach(clock, world.since(from)).map_err(|error| self.wrong(error))?;
        let ((ids, values), mut seen) =
            (tables::scan(&self.table, ScanOptions::default()).await?, Seen::new());
        world.comparisons.update(|count| count + 1);
        add_rows(&mut seen, &ids, &values)
            .and_then(|()| self.spans.borrow().resolve(world.since(from), Some(clock), &seen).map(drop))
            .map_err(|error| self.wrong(format_args!("on the servers, {error}")))
    }
}

/// A checkpoint has each job's table at the job's clock.
pub(super) async fn check_checkpoint(world: &World, saved: &Saved) -> Outcome {
    for name in JOBS {
        let Some((seen, Contents::Spans(spans))) = saved.tables.get(name) else { continue };
        let path = world.dir.join(format!("checkpoints/manifests/{}.json", saved.name));
        // The target may be failing, or a prune may have removed the checkpoint.
        let Ok(bytes) = tokio::fs::read(path).await else { continue };
        let jobs = manifest::decode(&bytes).map_err(|error| Stop::wrong(name, error))?.jobs;
        let clock = jobs.iter().find(|job| job.name == name).map_or(0, |job| job.step);
        let checked = spans.borrow().resolve(saved.window, Some(clock), seen);
        checked.map_err(|error| Stop::wrong(name, format_args!("in {}, {error}", saved.name)))?;
    }
    Ok(())
}
