//! Training in each job mode, with cursors, data partitions or a stream, resizing, and a worker's death.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use evershard::early_step::EarlyStep;
use evershard::step_rates::StepRates;
use evershard::streams::{SourcePartition, StreamPartition, Streams, SyncStreamRequest};
use evershard::{
    Client, DataPass, DeadWorkerPolicy, Encoding, Error, ErrorKind, JobOptions, PartitionProgress, Table,
    Worker,
};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::overlap;
use super::tables::{self, Reading};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Contents, Family, NEVER, Samples, encode};
use crate::explore::turn::Turn;
use crate::explore::world::Handle;

const BATCH: u64 = 8;
const PARTITIONS: u32 = 4;
const PARTITION_SAMPLES: u64 = 3 * BATCH;
const WORKERS_MAX: u32 = 4;
/// The step of an operation in which its worker dies, from 0.
const FATAL_STEP: u32 = 1;
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// Long enough for a worker to arrive at the end of its step.
const ARRIVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Mode {
    Bsp,
    Ssp,
    Asp,
}

/// Each of the nine jobs has a table of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) mode: Mode,
    /// It leases data partitions. Otherwise each rank reads its own data by a cursor.
    pub(crate) partitions: bool,
    /// Its partitions are those of an endless stream.
    #[serde(default)]
    pub(crate) stream: bool,
}

impl Job {
    pub(crate) fn all() -> impl Iterator<Item = Job> {
        let sources = [(false, false), (true, false), (true, true)];
        let each = move |mode| sources.map(|(partitions, stream)| Job { mode, partitions, stream });
        [Mode::Bsp, Mode::Ssp, Mode::Asp].into_iter().flat_map(each)
    }

    pub(crate) fn name(self) -> String {
        let source = match self {
            Job { stream: true, .. } => "stream",
            Job { partitions: true, .. } => "partitions",
            _ => "cursors",
        };
        format!("job-{:?}-{source}", self.mode).to_lowercase()
    }

    pub(super) async fn open(
        self,
        turn: &Turn<'_>,
        client: &Client,
        workers: u32,
    ) -> Outcome<evershard::Job> {
        let setup = &turn.world.setup;
        let options = JobOptions {
            workers,
            staleness: match self.mode {
                Mode::Bsp => Some(0),
                Mode::Ssp => Some(2),
                Mode::Asp => None,
            },
            dead_worker: Some(if setup.waits_for_dead_workers {
                DeadWorkerPolicy::Wait
            } else {
                DeadWorkerPolicy::Continue
            }),
            lease: Duration::from_secs(setup.lease_seconds),
            aggregation: None,
        };
        let sums = if setup.has_bf16_sums && self.mode == Mode::Bsp { Encoding::Bf16 } else { Encoding::F32 };
        loop {
            match client.job_with_sums(&self.name(), options, sums).await {
                // A new meta leader restarts the lease of a dead worker, which delays a resize.
                Err(error) if error.kind() == ErrorKind::Conflict => turn.wait_for(error).await,
                job => return Ok(job?),
            }
        }
    }
}

/// Where in a step a worker dies. Except with `InCommit`, its peers do not tick until the operation is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Point {
    BeforePush,
    InPush,
    BeforeTick,
    InTick,
    /// Moments after it was the last to tick.
    InCommit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Plan {
    /// This many steps, and in the background more until it is released.
    Steps(u32),
    /// Restarts the job with another number of workers, then trains.
    Resize(u32),
    /// Without `replace_after_ms`, a replacement comes only if the job waits for it.
    Death {
        point: Point,
        rank: u32,
        after_ms: u64,
        replace_after_ms: Option<u64>,
    },
    FinishEpoch,
}

/// Joins all ranks, trains, leaves, and checks the job's table.
pub(crate) async fn train(turn: &Turn<'_>, job: Job, plan: Plan) -> Outcome<bool> {
    let (world, name) = (turn.world, job.name());
    let _job = world.lock(&name).await;
    let catalog = world.catalog.read().await;
    world.model.borrow_mut().trained.insert(name.clone(), NEVER);
    let handle =
        tables::ensure(world, &name, Family::Plain, Samples::new(job.mode == Mode::Bsp).into()).await?;
    let (Handle::Sparse(table), Some(Contents::Samples(samples))) =
        (handle, world.model.borrow().current(&name))
    else {
        return Ok(false);
    };
    let mut known = world.client().jobs(None).await?.into_iter().filter_map(|job| job.definition);
    let before = known.find(|known| known.name == name).map_or(world.setup.workers, |known| known.workers);
    let workers = match plan {
        Plan::Resize(pick) => (before + pick % (WORKERS_MAX - 1)) % WORKERS_MAX + 1,
        _ => before,
    };
    let (era, has_replaced, early_rows) = (world.era.get(), Cell::new(false), Cell::new(0));
    let mut run = Run { turn, job, plan, workers: before, table, samples, era, has_replaced, early_rows };
    if workers != before {
        job.open(turn, &world.client(), before).await?;
        run.workers = workers;
        turn.begin();
    }
    let members = try_join_all((0..workers).map(|rank| run.join(rank))).await?;
    drop(catalog);
    if !matches!(plan, Plan::Death { .. }) {
        turn.is_load.set(true);
        turn.begin();
    }
    try_join_all(members.into_iter().map(|member| run.work(member))).await?;
    if let count @ 1.. = run.early_rows.get() {
        world.log(format_args!("    {count} early rows of {name} were those that their steps committed"));
    }
    world.model.borrow_mut().trained.insert(name.clone(), world.now());
    tables::check(world, &name, Reading::Scan).await?;
    Ok(true)
}

struct Run<'a> {
    turn: &'a Turn<'a>,
    job: Job,
    plan: Plan,
    workers: u32,
    table: Table,
    samples: Rc<RefCell<Samples>>,
    era: u64,
    /// Whether its steps carry a learning rate.
    /// Whether a worker has died or lost its lease.
    has_replaced: Cell<bool>,
    early_rows: Cell<usize>,
}

/// One worker process.
struct Member {
    client: Client,
    worker: Worker,
    /// The next batch of its own data.
    cursor: u64,
    epoch: u64,
    partition: Option<PartitionProgress>,
}

enum Stepped {
    Alive,
    Died,
    EpochFinished,
    /// The id of a row that was pulled early, and differs from the committed one.
    WrongEarlyRow(u64),
}

/// The ids of samples. `group` is a rank or an epoch.
fn sample_ids(group: u64, first: u64, count: u64) -> Vec<u64> {
    (first..first + count).map(|sample| group << 32 | sample).collect()
}

impl Run<'_> {
    /// The caller holds the catalog lock.
    async fn join(&self, rank: u32) -> Outcome<Member> {
        let client = self.turn.world.connect().await?;
        let worker = self.job.open(self.turn, &client, self.workers).await?.worker(rank).await?;
        let cursor = worker.cursor().try_into().map_or(0, u64::from_le_bytes);
        let mut samples = self.samples.borrow_mut();
        samples.commit(&sample_ids(rank.into(), 0, cursor * BATCH), self.turn.world.now());
        let epoch = samples.last_committed().map_or(0, |id| id >> 32);
        Ok(Member { client, worker, cursor, epoch, partition: None })
    }

    /// Runs one rank, through its replacements.
    async fn work(&self, mut member: Member) -> Outcome {
        let (world, rank) = (self.turn.world, member.worker.rank());
        let is_restored = || world.era.get() != self.era;
        for step in 0.. {
            let goes_on = match self.plan {
                Plan::Steps(steps) => step < steps || self.turn.repeats(),
                Plan::Resize(_) | Plan::Death { .. } => step < FATAL_STEP + 3,
                Plan::FinishEpoch => true,
            };
            if !goes_on {
                break;
            }
            let delay = match (self.step(&mut member, step).await, self.plan) {
                (Ok(Stepped::EpochFinished), _) => break,
                (Ok(Stepped::Alive), _) => continue,
                (Ok(Stepped::WrongEarlyRow(id)), _) => {
                    let what = format!("worker {rank} pulled row {id} early, and its step committed another");
                    return Err(Stop::wrong(&self.job.name(), what));
                }
                (Ok(Stepped::Died), Plan::Death { replace_after_ms, .. }) => {
                    world.log(format_args!("    worker {rank} of {} dies", self.job.name()));
                    self.has_replaced.set(true);
                    member.client.close().await;
                    self.turn.begin();
                    self.turn.release.cancelled().await;
                    let Some(millis) =
                        replace_after_ms.or(world.setup.waits_for_dead_workers.then_some(1000))
                    else {
                        return Ok(());
                    };
                    Duration::from_millis(millis)
                }
                (Err(error), _) if !is_restored() && !is_fenced(&error) => return Err(error.into()),
                _ => Duration::ZERO,
            };
            self.has_replaced.set(true);
            drop(member);
            sleep(delay).await;
            let _catalog = world.catalog.read().await;
            if is_restored() {
                return Ok(());
            }
            world.log(format_args!("    worker {rank} of {} is replaced", self.job.name()));
            member = self.join(rank).await?;
        }
        match member.worker.leave().await {
            Err(error) if !is_restored() && !is_fenced(&error) => Err(Stop::from(error)),
            _ => Ok(()),
        }
    }

    async fn step(&self, member: &mut Member, step: u32) -> Result<Stepped, Error> {
        let now = || self.turn.world.now();
        let (death, peer_death, last_moments) = match self.plan {
            Plan::Death { point, rank, after_ms, .. } if step == FATAL_STEP => {
                let dies = rank % self.workers == member.worker.rank();
                (dies.then_some(point), (!dies).then_some(point), Duration::from_millis(after_ms))
            }
            _ => (None, None, Duration::ZERO),
        };
        let round = if self.turn.repeats() { step.into() } else { 0 };
        sleep(self.turn.world.pause(STEP_PAUSE, round)).await;
        let Some((ids, progress)) = self.next_batch(member).await? else { return Ok(Stepped::EpochFinished) };
        if death == Some(Point::BeforePush) {
            return Ok(Stepped::Died);
        }
        if !ids.is_empty() {
            let gradients = encode(&ids, self.table.dim(), -1.0 / self.set_rate(&mut member.worker).await?);
            self.samples.borrow_mut().begin_push(&ids, now());
            let limit = if death == Some(Point::InPush) { last_moments / 4 } else { Duration::MAX };
            if let Ok(pushed) = timeout(limit, member.worker.push(&self.table, &ids, &gradients)).await {
                pushed?;
                self.samples.borrow_mut().end_push(&ids, now());
            }
        }
        let limit = match death {
            None => Duration::MAX,
            Some(Point::InTick) => ARRIVAL,
            Some(Point::InCommit) => {
                sleep(ARRIVAL).await;
                last_moments
            }
            Some(_) => return Ok(Stepped::Died),
        };
        if peer_death.is_some_and(|point| point != Point::InCommit) {
            self.turn.release.cancelled().await;
        }
        member.cursor += u64::from(!self.job.partitions);
        let (cursor, began) = (member.cursor.to_le_bytes(), now());
        self.samples.borrow_mut().begin_tick(&ids, member.worker.clock(), began);
        let (clock, mut wanted) = (member.worker.clock(), ids.clone());
        if self.turn.world.setup.waits_for_dead_workers && !self.job.partitions {
            let next = (member.worker.rank() + 1) % self.workers;
            wanted.extend(sample_ids(next.into(), member.cursor.saturating_sub(2) * BATCH, 3 * BATCH));
        }
        let early = EarlyStep::of(&member.worker).filter(|_| clock % 4 != 3);
        let table = member.worker.table(&self.table);
        let tick = timeout(limit, member.worker.tick_with_progress(&cursor, progress));
        if let (Ok(ticked), early) = overlap::beside(tick, early, (&table, &wanted), clock).await {
            ticked?;
            self.samples.borrow_mut().end_tick(&ids, member.worker.clock(), self.turn.world.since(began));
            // A worker that came too late for the step is in a later one.
            if let Some(early) = early.filter(|_| member.worker.clock() == clock + 1 && death.is_none())
                && let Some(id) = self.wrong_early_row(&wanted, ids.len(), &early).await?
            {
                return Ok(Stepped::WrongEarlyRow(id));
            }
        }
        if !ids.is_empty() && !self.turn.repeats() {
            self.turn.progress();
        }
        Ok(if death.is_some() { Stepped::Died } else { Stepped::Alive })
    }

    /// Gives the step a power of two as its rate, which the gradients undo. The gradients of a BSP worker that comes too late
    /// join the next step, so that rate changes only if the job waits.
    async fn set_rate(&self, worker: &mut Worker) -> Result<f32, Error> {
        let may_change = self.job.mode != Mode::Bsp || self.turn.world.setup.waits_for_dead_workers;
        let rate = [0.5, 2.0, 0.25, 4.0, 0.125][if may_change { worker.clock() as usize % 5 } else { 0 }];
        StepRates::set(worker, &[(&self.table, rate)]).await.map(|()| rate)
    }

    /// The first `own` ids are the worker's. The early rows of a peer are void if that was replaced.
    async fn wrong_early_row(&self, ids: &[u64], own: usize, early: &[f32]) -> Result<Option<u64>, Error> {
        let (committed, dim) = (self.table.pull_vec(ids).await?, self.table.dim());
        if self.turn.world.era.get() != self.era {
            return Ok(None);
        }
        let count = if self.has_replaced.get() { own } else { ids.len() };
        self.early_rows.set(self.early_rows.get() + count);
        Ok((0..count * dim)
            .find(|at| early[*at].to_bits() != committed[*at].to_bits())
            .map(|at| ids[at / dim]))
    }

    /// The batch is empty while no partition is free. `None` ends a [`Plan::FinishEpoch`].
    async fn next_batch(
        &self,
        member: &mut Member,
    ) -> Result<Option<(Vec<u64>, Vec<PartitionProgress>)>, Error> {
        if self.job.stream {
            return self.next_events(&member.worker).await.map(Some);
        }
        if !self.job.partitions {
            return Ok(Some((
                sample_ids(member.worker.rank().into(), member.cursor * BATCH, BATCH),
                Vec::new(),
            )));
        }
        while member.partition.is_none() {
            let pass = DataPass { number: member.epoch, partitions: PARTITIONS, fingerprint: 1 };
            let reply = member.worker.lease_partition(pass, Vec::new()).await?;
            member.partition = reply.leased;
            if !reply.pass_finished {
                break;
            }
            let all = sample_ids(member.epoch, 0, u64::from(PARTITIONS) * PARTITION_SAMPLES);
            self.samples.borrow_mut().commit(&all, self.turn.world.now());
            if self.plan == Plan::FinishEpoch {
                return Ok(None);
            }
            member.epoch += 1;
        }
        let Some(held) = member.partition else { return Ok(Some(Default::default())) };
        let ids =
            sample_ids(member.epoch, u64::from(held.partition) * PARTITION_SAMPLES + held.offset, BATCH);
        let offset = held.offset + BATCH;
        let progress = PartitionProgress { offset, finished: offset >= PARTITION_SAMPLES, ..held };
        member.partition = (!progress.finished).then_some(progress);
        Ok(Some((ids, vec![progress])))
    }

    /// The stream gains partitions as the job gets on. The worker trains one of its own, and releases it if that is due,
    /// or now and then by choice.
    async fn next_events(&self, worker: &Worker) -> Result<(Vec<u64>, Vec<PartitionProgress>), Error> {
        let (streams, clock) = (Streams::of(worker), worker.clock());
        let listed = |number: u64| SourcePartition {
            name: number.to_string(),
            end: (clock + 1) * BATCH,
            ..SourcePartition::default()
        };
        let seen = (0..(2 + clock / 2).min(5)).map(listed).collect();
        let held =
            streams.sync(SyncStreamRequest { clock, seen, ..SyncStreamRequest::default() }).await?.held;
        let ids = |one: &StreamPartition, first, count| {
            sample_ids(one.name.parse().unwrap_or(u64::MAX), first, count)
        };
        for one in &held {
            self.samples.borrow_mut().commit(&ids(one, 0, one.offset), self.turn.world.now());
        }
        let Some(one) = held.iter().find(|one| one.surplus).or(held.get(clock as usize % held.len().max(1)))
        else {
            streams.await_demand(clock, STEP_PAUSE).await?;
            return Ok(Default::default());
        };
        let finished = one.surplus || clock % 4 == 3;
        let progress = PartitionProgress {
            partition: one.partition,
            offset: one.offset + BATCH,
            finished,
            fingerprint: None,
        };
        Ok((ids(one, one.offset, BATCH), vec![progress]))
    }
}

/// A fault can make a live worker miss its lease. It then joins again, as a user's would.
pub(super) fn is_fenced(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Fenced | ErrorKind::SessionExpired)
}
