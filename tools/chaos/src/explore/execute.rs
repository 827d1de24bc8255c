//! Runs one history on a new cluster.
//!
//! A step starts once the one before it has begun to take effect, and every step whose span is over has finished.
//! When that takes long, faults end early, since they may be the cause. With no fault left, something must make
//! progress within the healing time. That is the deadline of every wait in an operation.

use std::future::poll_fn;
use std::path::Path;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::finding::{Finding, Outcome, Stop};
use super::history::{History, Step};
use super::model::{Family, Rows, Time, Window};
use super::operation::Operation;
use super::operations::backups::{OLDEST, Until};
use super::operations::{tables, target};
use super::order::RowChecks;
use super::turn::Turn;
use super::whole_job;
use super::world::{Settings, World};
use crate::checks::Promise;
use crate::error::ChaosError;

/// A wait this long releases the faults in progress.
const STALL: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(250);
const WATCH_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Executed {
    /// The steps that took effect, by kind.
    pub(super) operations: Vec<(String, Window)>,
    /// How many steps were started.
    pub(super) started: usize,
    pub(super) comparisons: u64,
    pub(super) row_checks: RowChecks,
    /// It ended with [`Stop::Unrecoverable`], before the closing checks.
    pub(super) is_cut_short: bool,
    /// From the end of the last step until the cluster was healthy.
    pub(super) healing: Duration,
    /// Identifies a simulated execution.
    pub(super) digest: Option<u64>,
    #[serde(skip)]
    pub(super) stop: Option<Stop>,
}

/// Leaves the servers' data and logs in `dir`. Must run on the main thread, which the servers' lives are tied to.
pub(super) async fn execute(history: &History, settings: &Settings, dir: &Path) -> Executed {
    let path = dir.join("checkpoints");
    if let Err(source) = target::create(dir) {
        let stop = Some(ChaosError::File { action: "create", path, source }.into());
        return Executed { stop, ..Executed::default() };
    }
    let world = match World::start(&history.setup, settings, dir).await {
        Ok(world) => world,
        Err(error) => return Executed { stop: Some(error.into()), ..Executed::default() },
    };
    let mut executor = Executor::new(&world);
    let outcome = match history.setup.whole_job_steps {
        0 => tokio::select! {
            outcome = executor.run(history) => outcome,
            fallen = watch(&world) => Err(fallen),
        },
        steps => whole_job::run(&world, steps).await,
    };
    let mut result = std::mem::take(&mut executor.result);
    drop(executor);
    // A crash is the cause of whatever else was noticed first.
    result.stop = fallen(&world).or(outcome.err());
    if let Some(Stop::Found(finding)) = &result.stop {
        world.log(format_args!("FINDING {finding}"));
        if let Ok(Ok(status)) = timeout(STALL, world.ctl(&["status"])).await {
            world.log(status.stdout);
        }
    }
    result.comparisons = world.comparisons.get();
    result.row_checks = world.row_checks.take();
    result.is_cut_short = matches!(result.stop, Some(Stop::Unrecoverable));
    world.cluster.end_all().await;
    result
}

fn fallen(world: &World) -> Option<Stop> {
    let (node, how) = world.cluster.fallen().pop()?;
    Some(Stop::broken(Promise::Processes, "server", format_args!("server {node} {how}")))
}

/// Runs some steps to their end on a cluster that goes on, and returns the kinds of those that took effect.
pub(super) async fn execute_steps(world: &World, steps: &[Step]) -> Outcome<Vec<String>> {
    let mut executor = Executor::new(world);
    let poll = async {
        loop {
            sleep(WATCH_EVERY).await;
            world.look().await;
        }
    };
    tokio::select! {
        outcome = executor.run_steps(steps) => outcome?,
        () = poll => {}
    }
    Ok(executor.result.operations.drain(..).map(|(kind, _)| kind).collect())
}

/// Polls the servers until one has ended by itself.
async fn watch(world: &World) -> Stop {
    loop {
        sleep(WATCH_EVERY).await;
        world.look().await;
        if let Some(stop) = fallen(world) {
            return stop;
        }
    }
}

struct Running<'a> {
    number: usize,
    step: Step,
    turn: Rc<Turn<'a>>,
}

struct Executor<'a> {
    world: &'a World,
    running: Vec<Running<'a>>,
    futures: FuturesUnordered<LocalBoxFuture<'a, (usize, Outcome<bool>)>>,
    result: Executed,
}

impl<'a> Executor<'a> {
    fn new(world: &'a World) -> Self {
        Executor { world, running: Vec::new(), futures: FuturesUnordered::new(), result: Executed::default() }
    }

    async fn run_steps(&mut self, steps: &[Step]) -> Outcome {
        for (step, number) in steps.iter().zip(1..) {
            self.result.started = number;
            self.start(number, step.clone());
            self.drive(|one| one.number == number && one.turn.began.get().is_none()).await?;
            self.finish(|one| one.number == number && one.step.spans == 0).await?;
            self.finish(|one| one.number.saturating_add(one.step.spans) <= number).await?;
        }
        self.finish(|_| true).await
    }

    async fn run(&mut self, history: &History) -> Outcome {
        // An export needs a table, so this one always exists.
        tables::ensure(self.world, Family::Bulk.name(), Family::Bulk, Rows::new(Family::Bulk).into()).await?;
        if history.setup.age.is_some() {
            self.start(0, Step { kind: "age".to_owned(), spans: 0, operation: Operation::Age });
            self.finish(|_| true).await?;
            self.result.operations.clear();
        }
        self.run_steps(&history.steps).await?;
        let (ended, operations) = (self.world.now(), self.result.operations.len());
        let closing = [
            ("health", Operation::AwaitHealth),
            ("audit", Operation::Audit),
            ("replay", Operation::Replay { checkpoint: OLDEST, until: Until::StepsBack(0) }),
            ("replay", Operation::Replay { checkpoint: OLDEST, until: Until::Percent(100) }),
            ("export-since", Operation::ExportSince { checkpoint: 0 }),
            ("target", Operation::AuditTarget),
            ("age", Operation::AuditAge),
            ("leftovers", Operation::Leftovers),
        ];
        let checks_backups = !history.setup.is_compact || !self.world.checkpoints.borrow().is_empty();
        let closing = closing
            .into_iter()
            .filter(|(kind, _)| *kind != "age" || history.setup.age.is_some())
            .filter(|(kind, _)| checks_backups || !matches!(*kind, "replay" | "export-since"));
        for ((kind, operation), number) in closing.zip(history.steps.len() + 1..) {
            self.start(number, Step { kind: kind.to_owned(), spans: 0, operation });
            let outcome = self.finish(|_| true).await;
            // The closing checks do not count toward coverage.
            self.result.operations.truncate(operations);
            outcome?;
            if operation == Operation::AwaitHealth {
                self.result.healing = self.world.now() - ended;
            }
        }
        Ok(())
    }

    fn start(&mut self, number: usize, step: Step) {
        self.world.log(format_args!("{number} starts: {step}"));
        let (turn, operation) = (Rc::new(Turn::new(self.world, step.spans > 0)), step.operation);
        self.running.push(Running { number, step, turn: Rc::clone(&turn) });
        self.futures.push(Box::pin(async move { (number, operation.run(&turn).await) }));
    }

    /// Releases the steps that are due, and waits for them.
    async fn finish(&mut self, is_due: impl Fn(&Running<'_>) -> bool) -> Outcome {
        self.running.iter().filter(|one| is_due(one)).for_each(|one| one.turn.release.cancel());
        self.drive(is_due).await
    }

    /// Runs all steps in progress until none is awaited any more.
    async fn drive(&mut self, is_awaited: impl Fn(&Running<'_>) -> bool) -> Outcome {
        let began = self.world.now();
        let mut progress = began;
        while self.running.iter().any(&is_awaited) {
            let (futures, running) = (&mut self.futures, &self.running);
            // A step's future is what lets it begin, so that can be seen after each poll.
            let next = poll_fn(|context| match futures.poll_next_unpin(context) {
                Poll::Pending if !running.iter().any(&is_awaited) => Poll::Ready(None),
                polled => polled,
            });
            if let Ok(Some((number, outcome))) = timeout(TICK, next).await {
                self.record(number, outcome)?;
                progress = self.world.now();
            }
            let (now, watch) = (self.world.now(), self.world.watch.borrow());
            if now > began + STALL {
                // Repair must not depend on the load ending.
                let may_block = |one: &&Running<'_>| !one.turn.is_load.get() || watch.repairs == 0;
                self.running.iter().filter(may_block).for_each(|one| one.turn.release.cancel());
            }
            let steps = self.running.iter().map(|one| one.turn.last_progress.get());
            let quiet_since = steps.fold(progress.max(watch.last_fault), Time::max);
            if now > quiet_since + self.world.settings.heal_within {
                return Err(self.stuck());
            }
        }
        Ok(())
    }

    fn record(&mut self, number: usize, outcome: Outcome<bool>) -> Outcome {
        let Some(at) = self.running.iter().position(|one| one.number == number) else { return Ok(()) };
        let Running { step, turn, .. } = self.running.remove(at);
        match outcome {
            Ok(took_effect) => {
                self.world.log(format_args!("{number} {}", if took_effect { "ends" } else { "is skipped" }));
                let began = turn.began.get().filter(|_| took_effect);
                self.result.operations.extend(began.map(|began| (step.kind, self.world.since(began))));
                Ok(())
            }
            Err(Stop::Found(mut finding)) => {
                finding.message = format!("step {number} ({}): {}", step.kind, finding.message);
                if finding.subject.is_empty() {
                    finding.subject = step.kind;
                }
                Err(Stop::Found(finding))
            }
            Err(stop) => Err(stop),
        }
    }

    /// Blames the oldest step that says what it waits for.
    fn stuck(&self) -> Stop {
        let describe = |one: &Running<'_>| match one.turn.waiting_for.borrow().as_str() {
            "" => format!("step {} ({}) is in progress", one.number, one.step.kind),
            what => format!("step {} ({}) waits for {what}", one.number, one.step.kind),
        };
        let steps = self.running.iter().map(describe).collect::<Vec<String>>().join("; ");
        let oldest = self.running.iter().min_by_key(|one| one.turn.waiting_for.borrow().is_empty());
        Stop::Found(Finding {
            promise: Promise::Liveness,
            subject: oldest.map(|one| one.step.kind.clone()).unwrap_or_default(),
            message: format!(
                "no progress for {:?} without a fault: {steps}",
                self.world.settings.heal_within
            ),
        })
    }
}
