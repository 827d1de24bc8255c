//! The worker that trains on resident rows, and its replacements. Each span is committed while the next one is trained.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use evershard::resident::{Due, ResidentRows, Span};
use evershard::{Error, ErrorKind, Worker};
use evershard_proto::limits::PUSH_BODY_BYTES_MAX;
use evershard_proto::v1::WorkerState;
use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Attempt, Failure, Member, Run, writers};
use crate::explore::finding::Outcome;
use crate::explore::model::{decode, encode};
use crate::explore::operations::jobs::is_fenced;

const STEP_PAUSE: Duration = Duration::from_millis(40);
/// What the cache needs for a row beside its weights, roughly.
const ROW_OVERHEAD_BYTES: usize = 64;

struct Trainer<'a> {
    run: &'a Run<'a>,
    random: RefCell<StdRng>,
    /// Of all workers, with those that were lost.
    steps: Cell<u32>,
    /// That were begun.
    commits: Cell<u32>,
    /// The commit has begun that the worker's death is timed from.
    is_doomed: CancellationToken,
    has_died: Cell<bool>,
    largest_span_bytes: Cell<usize>,
}

/// Trains until the steps are done or a restore has ended the worker.
pub(super) async fn run(run: &Run<'_>, mut member: Member) -> Outcome {
    let (world, name) = (run.turn.world, run.name);
    let _has_trained = run.has_trained.drop_guard_ref();
    let trainer = Trainer {
        run,
        random: RefCell::new(StdRng::seed_from_u64(run.training.salt)),
        steps: Cell::default(),
        commits: Cell::default(),
        is_doomed: CancellationToken::new(),
        has_died: Cell::default(),
        largest_span_bytes: Cell::default(),
    };
    loop {
        match trainer.live(member).await {
            Ok(true) => break,
            Ok(false) => trainer.await_replacement().await?,
            Err(Failure::Stop(stop)) => return Err(stop),
            Err(Failure::Call(error)) => trainer.excuse(error).await?,
        }
        let _catalog = world.catalog.read().await;
        if run.is_restored() {
            return Ok(());
        }
        member = run.join_trainer().await?;
        world.log(format_args!("    the worker of {name} is replaced at step {}", member.worker.clock()));
    }
    let (steps, commits) = (trainer.steps.get(), trainer.commits.get());
    let parts = trainer.largest_span_bytes.get().div_ceil(PUSH_BODY_BYTES_MAX);
    world.log(format_args!(
        "    {name} made {steps} steps in {commits} spans, the largest of {parts} parts or more"
    ));
    Ok(())
}

impl Trainer<'_> {
    /// One worker's life. Returns false if it died.
    async fn live(&self, Member { client, mut worker }: Member) -> Attempt<bool> {
        let Run { table, training, .. } = self.run;
        let bytes = self.run.rows as usize * (table.dim() * size_of::<f32>() + ROW_OVERHEAD_BYTES);
        let capacity = bytes * training.cache_percent as usize / 100;
        let rows = ResidentRows::open(&mut worker, &[table], capacity).await?;
        tokio::select! {
            trained = self.train(&mut worker, &rows) => trained?,
            () = self.death() => {
                self.run.turn.world.log(format_args!("    the worker of {} dies", self.run.name));
                self.has_died.set(true);
                // Before the rows are dropped, which would release the hold.
                client.close().await;
                return Ok(false);
            }
        }
        rows.close().await;
        worker.leave().await?;
        Ok(true)
    }

    /// Returns when the worker is to die.
    async fn death(&self) {
        let Some(death) = self.run.training.death.filter(|_| !self.has_died.get()) else {
            return pending().await;
        };
        self.is_doomed.cancelled().await;
        sleep(Duration::from_millis(death.after_ms)).await;
    }

    async fn await_replacement(&self) -> Outcome {
        if let Some(millis) = self.run.training.death.and_then(|death| death.replace_after_ms) {
            sleep(Duration::from_millis(millis)).await;
            return Ok(());
        }
        let (turn, from) = (self.run.turn, self.run.turn.world.now());
        turn.waiting_for.replace("the hold of a dead worker to end".to_owned());
        writers::add_once(self.run, &Vec::from_iter(0..self.run.rows)).await?;
        turn.waiting_for.take();
        turn.world
            .log(format_args!("    a write waited {:.1?} for its hold to end", turn.world.now() - from));
        Ok(())
    }

    /// A fault can make a worker miss its lease, and it then joins again. Nothing else may take its hold.
    async fn excuse(&self, error: Error) -> Outcome {
        let (run, world) = (self.run, self.run.turn.world);
        let _catalog = world.catalog.read().await;
        if run.is_restored() {
            return Ok(());
        }
        if !is_fenced(&error) {
            return Err(error.into());
        }
        let jobs = world.client().jobs(Some(run.name)).await?;
        let is_live = jobs.iter().flat_map(|job| &job.workers).any(|one| one.state() == WorkerState::Live);
        if is_live && error.kind() == ErrorKind::Fenced {
            return Err(run.wrong(format_args!("its worker is live, but was fenced: {error}")));
        }
        world.log(format_args!("    the worker of {} has lost its lease: {error}", run.name));
        Ok(())
    }

    fn goes_on(&self) -> bool {
        let awaits_death = self.run.training.death.is_some() && !self.has_died.get();
        self.steps.get() < self.run.training.steps || awaits_death || self.run.turn.repeats()
    }

    fn below(&self, end: u64) -> u64 {
        self.random.borrow_mut().random_range(0..end)
    }

    async fn train(&self, worker: &mut Worker, rows: &ResidentRows) -> Attempt {
        while self.goes_on() {
            self.train_span(rows, false).await?;
            while let Some(span) = rows.cut().await? {
                tokio::try_join!(self.commit(worker, &span), self.train_span(rows, true))?;
            }
        }
        Ok(())
    }

    /// Beside a commit it stops early if another client waits, and sometimes if the cache is full.
    async fn train_span(&self, rows: &ResidentRows, is_committing: bool) -> Attempt {
        let heeds_cache = self.below(3) == 0;
        for step in 0..=self.below(self.run.training.span_steps_max.max(1).into()) {
            let is_due = rows.wanted().now_or_never().is_some() || (heeds_cache && rows.due() == Due::Now);
            if !self.goes_on() || (is_due && (is_committing || step > 0)) {
                break;
            }
            self.step(rows).await?;
        }
        Ok(())
    }

    async fn step(&self, rows: &ResidentRows) -> Attempt {
        let Run { turn, table, spans, .. } = self.run;
        let (clock, ids_of) = (rows.clock(), |step| spans.borrow().ids_of(step));
        for ahead in 1..=self.below(4) {
            rows.prefetch(&[(table, &ids_of(clock + ahead))]);
        }
        let round = if turn.repeats() { self.steps.get() / 4 } else { 0 };
        sleep(turn.world.pause(STEP_PAUSE, round.into()) * self.below(3) as u32).await;
        let ids = ids_of(clock);
        self.look_up(rows, &ids).await?;
        rows.train(&[(table, &ids, &encode(&ids, table.dim(), -1.0))]).await?;
        rows.tick()?;
        self.steps.update(|steps| steps + 1);
        if !turn.repeats() {
            turn.progress();
        }
        Ok(())
    }

    async fn look_up(&self, rows: &ResidentRows, ids: &[u64]) -> Attempt {
        let Run { turn, table, spans, .. } = self.run;
        let (from, mut values) = (turn.world.now(), vec![0.0; ids.len() * table.dim()]);
        rows.lookup(&[(table, ids)], &mut [&mut values]).await?;
        if self.run.is_restored() {
            return Ok(());
        }
        let (clock, window) = (rows.clock(), turn.world.since(from));
        for (id, row) in ids.iter().zip(values.chunks(table.dim())) {
            decode(*id, row)
                .and_then(|number| spans.borrow().check_row(*id, number, &[clock], window))
                .map_err(|error| self.run.wrong(format_args!("in a lookup, {error}")))?;
        }
        Ok(())
    }

    async fn commit(&self, worker: &mut Worker, span: &Span) -> Attempt {
        let Run { turn, training, spans, .. } = self.run;
        // A run stores its local state first.
        sleep(STEP_PAUSE * self.below(3) as u32).await;
        let (clock, from) = (worker.clock() + span.steps(), turn.world.now());
        if training.death.is_some_and(|death| death.commit == self.commits.get()) {
            self.is_doomed.cancel();
        }
        self.commits.update(|commits| commits + 1);
        self.largest_span_bytes.update(|bytes| bytes.max(span.bytes()));
        spans.borrow_mut().begin_commit(clock, from);
        worker.commit(span, &clock.to_le_bytes(), Vec::new(), &[]).await?;
        if worker.clock() != clock {
            let what = format!("a commit up to step {clock} left its worker at {}", worker.clock());
            return Err(self.run.wrong(what).into());
        }
        Ok(spans.borrow_mut().reach(clock, turn.world.since(from)).map_err(|error| self.run.wrong(error))?)
    }
}
