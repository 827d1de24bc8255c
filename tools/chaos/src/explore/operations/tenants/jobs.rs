//! A tenant's training.

use std::time::Duration;

use evershard::{CheckpointSchedule, Client, Error, ErrorKind, Table, Worker};
use evershard_proto::v1::JobDescription;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::common::{COUNTS_DIM, FIRST_SIGNED, job, open, signature};
use super::tables::{REPLACEMENTS, find};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Time, encode};
use crate::explore::tenant::{Activity, COUNTS, Row, Tenant};
use crate::explore::turn::Turn;
use crate::explore::world::World;
use crate::linearizability::Effect;

/// Each step adds 1 to these.
pub(super) const COUNTED: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 7];
/// Too many for the meta log, so the shards log their sums.
const WIDE_ROWS: u64 = 2400;
const WIDE_STEPS_MAX: u32 = 10;
const EVERY_STEPS: u64 = 2;
const STEP_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Style {
    pub(crate) is_wide: bool,
    /// The servers take checkpoints every other step, and prune them.
    pub(crate) is_scheduled: bool,
    /// The worker pushes, and ticks only once the operation is released.
    pub(crate) is_slow: bool,
}

/// Trains `steps` steps, and in the background more until it is released or fenced.
pub(crate) async fn train(turn: &Turn<'_>, pick: u32, steps: u32, style: Style) -> Outcome<bool> {
    let (world, tenant) = (turn.world, turn.world.tenant(pick));
    open(world, &tenant).await?;
    let (client, from) = (world.connect_to(&tenant.namespace).await?, world.now());
    let job = job(&client).await?;
    if style.is_scheduled {
        tenant.has_schedule.set(true);
        job.set_checkpoints(CheckpointSchedule {
            url: world.url.clone(),
            every_ms: 0,
            every_steps: EVERY_STEPS,
            keep_last: 1,
        })
        .await?;
    }
    let (counts, items) = (client.table(COUNTS).await?, find(world, &tenant, &client).await?);
    let joining = tenant.begin(Activity::Join, from);
    let joined = job.worker(0).await;
    tenant.end(joining, world.now());
    let run = Run { turn, tenant: &tenant, counts, items, style, from };
    let mut worker = match joined {
        Ok(worker) => worker,
        Err(error) => return run.excuse(error).map(|()| false),
    };
    turn.is_load.set(!style.is_slow);
    for step in (0..).take_while(|step| *step < steps || turn.repeats()) {
        if !run.step(&mut worker, step).await? {
            // It reports the pushes of the step that it did not end.
            let _ = worker.leave().await;
            return Ok(true);
        }
        if !style.is_wide || step >= WIDE_STEPS_MAX {
            sleep(world.pause(STEP_PAUSE, step.into())).await;
        }
    }
    worker.leave().await.or_else(|error| run.excuse(error))?;
    Ok(true)
}

/// If the tenant's job has a schedule, trains until a checkpoint is due, and waits for it.
pub(super) async fn expect_checkpoint(turn: &Turn<'_>, tenant: &Tenant, client: &Client) -> Outcome {
    let describe =
        async || {
            let mut jobs = client.jobs(None).await?.into_iter();
            Ok::<_, Error>(jobs.find(|job| {
                job.definition.iter().flat_map(|it| &it.checkpoints).any(|it| !it.url.is_empty())
            }))
        };
    let Some(before) = describe().await? else { return Ok(()) };
    train(turn, tenant.number, EVERY_STEPS as u32, Style::default()).await?;
    loop {
        let job = describe().await?.unwrap_or_default();
        let (step, told) = (clock_of(&job), job.scheduled.unwrap_or_default());
        // A quota can end the training early.
        if [clock_of(&before), told.step].iter().any(|saved| saved / EVERY_STEPS >= step / EVERY_STEPS) {
            // For its prune.
            sleep(Duration::from_secs(1)).await;
            return Ok(());
        }
        turn.wait_for(format_args!("a checkpoint of step {step} in {}: {told:?}", tenant.namespace)).await;
    }
}

fn clock_of(job: &JobDescription) -> u64 {
    job.workers.first().map_or(0, |worker| worker.clock)
}

struct Run<'a> {
    turn: &'a Turn<'a>,
    tenant: &'a Tenant,
    counts: Table,
    items: Option<Table>,
    style: Style,
    from: Time,
}

impl Run<'_> {
    /// Returns whether the worker can go on.
    async fn step(&self, worker: &mut Worker, step: u32) -> Outcome<bool> {
        let (world, tenant): (&World, _) = (self.turn.world, self.tenant);
        let (from, clock, mut rows) = (world.now(), worker.clock(), vec![0.0; COUNTED.len() * COUNTS_DIM]);
        let pushes = async {
            worker.pull(&self.counts, &COUNTED, &mut rows).await?;
            let pulled = world.since(from);
            worker.push(&self.counts, &COUNTED, &encode(&COUNTED, COUNTS_DIM, -1.0)).await?;
            if self.style.is_wide && step < WIDE_STEPS_MAX {
                let ids = Vec::from_iter(FIRST_SIGNED..FIRST_SIGNED + WIDE_ROWS);
                worker.push(&self.counts, &ids, &signature(tenant.number, &ids)).await?;
            }
            if let Some(items) = &self.items {
                worker.push(items, &[2], &[0.0; 4]).await?;
            }
            Ok::<_, Error>(pulled)
        };
        let pulled = match pushes.await {
            Ok(pulled) => pulled,
            Err(error) => {
                let causes: &[Activity] = match error.kind() {
                    ErrorKind::TooLarge => &[Activity::Quota],
                    ErrorKind::UnknownTable => &REPLACEMENTS,
                    _ => &[],
                };
                return if tenant.since(Time::ZERO, causes) > 0 {
                    Ok(false)
                } else {
                    self.excuse(error).map(|()| false)
                };
            }
        };
        self.turn.begin();
        if self.style.is_slow && self.turn.repeats() {
            self.turn.release.cancelled().await;
        }
        let call = tenant.call("tick", &[(Row::Clock, Effect::Replace(clock + 1))], world.now());
        // The pushes were accepted, so neither a quota nor a dropped table may fail the step.
        if let Err(error) = worker.tick(&[]).await {
            return self.excuse(error).map(|()| false);
        }
        tenant.answer(&call, true, world.now());
        // A predecessor's decided step can end in the place of this worker's first.
        if step > 0 || tenant.since(Time::ZERO, &[Activity::Join]) == 1 {
            tenant.read("worker", Row::Clock, clock, pulled);
            if rows != encode(&COUNTED, COUNTS_DIM, clock as f32) {
                let counts = Vec::from_iter(rows.iter().step_by(COUNTS_DIM));
                return Err(Stop::wrong(
                    "tenant",
                    format_args!("{} has counts {counts:?} at step {clock}", tenant.namespace),
                ));
            }
        }
        Ok(true)
    }

    /// Only a restore of its own namespace, or another worker of its rank, may fence a worker.
    fn excuse(&self, error: Error) -> Outcome {
        let is_fenced =
            matches!(error.kind(), ErrorKind::Fenced | ErrorKind::SessionExpired | ErrorKind::UnknownJob);
        let others = self.tenant.since(self.from, &[Activity::Restore, Activity::Join]) - 1;
        if is_fenced && others > 0 { Ok(()) } else { Err(error.into()) }
    }
}
