//! A worker of a job: an incarnation of a rank, with a lease, a clock and a cursor.
//! Its pushes use its own sessions. Once another takes its rank or its lease ends, shards refuse them, and its calls fail with FENCED.
//!
//! Invariants:
//! - a step ends only when all pushes of it are acknowledged: who is allowed to read them by the staleness reads them;
//! - the clock here is that of the last tick that was answered: a tick whose answer was lost is made again as it was;
//! - a BSP worker keeps its pushes until their step is over, and sends them again to a leader that has lost them.

mod meeting;
mod renewal;
mod summed;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use evershard_proto::failure::Action;
use evershard_proto::v1::{
    Aggregation, DataPass, ErrorKind, JobDefinition, JoinJobReply, LeasePartitionReply,
    LeasePartitionRequest, LeaveJobRequest, PartitionProgress, RenewWorkerRequest, WorkerIdentity,
};
use futures_util::future::Either;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::Client;
use crate::contribution::Contribution;
use crate::error::Refusal;
use crate::job_call::{call, call_within};
use crate::parts::{self, Prepared};
use crate::push::{self, PushOptions, PushReceipt};
use crate::rates::Rates;
use crate::{Error, PullPart, PushPart, Table};
use meeting::{Meeting, Position};
use renewal::renew;

/// For the servers to say whether a worker whose push failed is fenced. Who has just waited for a cluster that does not answer is not kept
/// for as long again: if it is fenced, its next call says so.
const JUDGE_WITHIN: Duration = Duration::from_secs(10);

/// One rank of a [`crate::Job`]. Once it is replaced or its lease expires, its calls fail with `Fenced`.
#[derive(Debug)]
pub struct Worker {
    client: Client,
    identity: WorkerIdentity,
    clock: u64,
    barriers: u64,
    cursor: Bytes,
    /// What is pushed, in a job that sums its steps.
    pub(crate) contribution: Option<Contribution>,
    pub(crate) rates: Rates,
    pub(crate) definition: JobDefinition,
    /// Set when it opens resident rows, and cancelled when they close.
    pub(crate) resident: Option<CancellationToken>,
    /// The cursor of a summed step whose end was begun: what is pushed then would be in no step.
    ending: Option<Position>,
    /// What was begun, and may be recorded, although its end was not heard of.
    meeting: Option<Meeting>,
    /// Messages that it had pushed when the end of its last step was begun: later ones belong to the next.
    pushed_before: u64,
    /// See [`Worker::waits_no_more`].
    waits_no_more: Arc<AtomicBool>,
    /// Pushes of the step, begun and not yet acknowledged.
    begun: VecDeque<JoinHandle<Result<PushReceipt, Error>>>,
    /// What went wrong with one of them, until a call has told it to its end: one that is given up before has told nobody.
    failed: Option<Error>,
    fenced: Arc<Mutex<Option<Refusal>>>,
    /// Ends the renewals.
    _renewing: DropGuard,
}

impl Worker {
    pub(crate) fn new(client: &Client, joined: JoinJobReply) -> Result<Self, Error> {
        let internal = || Error::refused(ErrorKind::Internal, "the answer to a join names no worker");
        let identity = joined.worker.ok_or_else(internal)?;
        let client = client.inner.for_worker(identity);
        let stop = client.inner.stop.child_token();
        let worker = Worker::with_lease(client, identity, joined, stop.clone());
        let inner = &worker.client.inner;
        // The task holds no handle of the client: it ends with the last one.
        let renewing =
            renew(Arc::downgrade(inner), identity, worker.definition.lease_ms, worker.fenced.clone(), stop);
        inner.tasks.spawn(renewing);
        Ok(worker)
    }

    /// `stop` is cancelled when the worker is dropped.
    fn with_lease(
        client: Client,
        identity: WorkerIdentity,
        joined: JoinJobReply,
        stop: CancellationToken,
    ) -> Self {
        let definition = joined.definition.unwrap_or_default();
        let sums = definition.aggregation() != Aggregation::Apart;
        Worker {
            client,
            identity,
            clock: joined.clock,
            barriers: joined.barriers,
            cursor: joined.cursor,
            contribution: sums.then(|| Contribution::new(identity, joined.clock)),
            rates: Rates::default(),
            definition,
            resident: None,
            ending: None,
            meeting: None,
            pushed_before: 0,
            waits_no_more: Arc::default(),
            begun: VecDeque::new(),
            failed: None,
            fenced: Arc::default(),
            _renewing: stop.drop_guard(),
        }
    }

    /// The worker's rank in its job.
    #[must_use]
    pub fn rank(&self) -> u32 {
        self.identity.rank
    }

    /// The worker's fencing epoch. A replacement on the same rank gets a higher one.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.identity.epoch
    }

    /// The number of steps that this rank has completed, including those of its previous workers.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// The cursor from the rank's last tick, which tells a replacement where to resume.
    #[must_use]
    pub fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    /// A flag that cancels this worker's waits. Once it is set, a blocked barrier or tick fails with
    /// [`Error::Closed`] within seconds, but stays recorded. Ticks with `Sum` or `Mean` aggregation ignore it.
    #[must_use]
    pub fn waits_no_more(&self) -> Arc<AtomicBool> {
        self.waits_no_more.clone()
    }

    /// Returns a handle to `table` that uses this worker's sessions, so fencing also stops its pushes.
    #[must_use]
    pub fn table(&self, table: &Table) -> Table {
        table.through(self.client.inner.clone())
    }

    pub(crate) fn identity(&self) -> WorkerIdentity {
        self.identity
    }

    /// The worker's own client, whose [`Client::stats`] count this worker's pushes and pulls.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Like [`Table::pull`]. The rows include all pushes that the job's staleness bound guarantees.
    ///
    /// # Errors
    /// As [`Table::pull`], or `Fenced` once the worker has learned that it lost its rank.
    pub async fn pull(&self, table: &Table, ids: &[u64], out: &mut [f32]) -> Result<(), Error> {
        self.check()?;
        self.table(table).pull(ids, out).await
    }

    /// Pulls from several tables and tensors at once: see [`Client::pull_parts`].
    ///
    /// # Errors
    /// As [`Client::pull_parts`], or `Fenced` once the worker has learned that it lost its rank.
    pub async fn pull_parts(&self, parts: &mut [PullPart<'_>]) -> Result<(), Error> {
        self.check()?;
        parts::pull_all(parts).await
    }

    /// Pushes gradients in the current step, and returns when they are applied. With `Sum` or `Mean`
    /// aggregation, it returns when the leaders have buffered them, and they are applied when the step ends.
    ///
    /// # Errors
    /// As [`Table::push`], or `Fenced` if the worker was replaced or its lease expired. With `Sum` or `Mean`
    /// aggregation, a failed push is excluded from the step on every shard.
    pub async fn push(&self, table: &Table, ids: &[u64], gradients: &[f32]) -> Result<PushReceipt, Error> {
        self.push_parts(&[PushPart::Rows { table, ids, gradients }]).await
    }

    /// Pushes gradients to several tables and tensors as part of this step.
    ///
    /// # Errors
    /// As [`Worker::push`].
    pub async fn push_parts(&self, parts: &[PushPart<'_>]) -> Result<PushReceipt, Error> {
        self.check()?;
        let pushed = async {
            let prepared = Prepared::all(parts)?;
            let contents = self.contents(&prepared).await?;
            let inner = &self.client.inner;
            match &self.contribution {
                Some(contribution) => {
                    let begun = contribution.begin(inner, &contents, &prepared, self.options()).await?;
                    begun.wait(inner.clone()).await
                }
                None => push::begin(inner, &contents, self.options()).await?.wait().await,
            }
        };
        match pushed.await {
            Ok(receipt) => Ok(receipt),
            Err(error) => Err(self.judge(error).await),
        }
    }

    async fn contents<'a>(&self, parts: &'a [Prepared<'_>]) -> Result<Vec<push::Content<'a>>, Error> {
        let Some(contribution) = &self.contribution else { return Ok(self.rates.contents(parts)) };
        self.check_open()?;
        self.check_stepwise()?;
        contribution.set_rates(&self.client.inner, &self.rates, false).await?;
        Ok(Rates::default().contents(parts))
    }

    /// Starts a push in the current step without waiting. [`Worker::tick`] waits for its result.
    ///
    /// # Errors
    /// As [`Table::push_begin`], or `Fenced`.
    pub async fn push_begin(&mut self, table: &Table, ids: &[u64], gradients: &[f32]) -> Result<(), Error> {
        self.push_parts_begin(&[PushPart::Rows { table, ids, gradients }]).await
    }

    /// Like [`Worker::push_begin`], for several tables and tensors.
    ///
    /// # Errors
    /// As [`Worker::push_begin`].
    pub async fn push_parts_begin(&mut self, parts: &[PushPart<'_>]) -> Result<(), Error> {
        self.check()?;
        let prepared = Prepared::all(parts)?;
        let contents = self.contents(&prepared).await?;
        let ids: Vec<u64> = contents.iter().flat_map(|content| content.ids.iter().copied()).collect();
        let inner = &self.client.inner;
        let settling = if let Some(contribution) = &self.contribution {
            let begun = contribution.begin(inner, &contents, &prepared, self.options()).await?;
            Either::Left(begun.wait(inner.clone()))
        } else {
            Either::Right(push::begin(inner, &contents, self.options()).await?.wait())
        };
        // A task settles it, so that a tick that is given up half-way loses nothing of what it waited for.
        let settled =
            inner.tasks.spawn(async move { settling.await.map_err(|error| error.of_begun_push(ids)) });
        self.begun.push_back(settled);
        Ok(())
    }

    /// # Errors
    /// INVALID when the end of a summed step was begun and not heard of.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        match self.ending {
            None => Ok(()),
            Some(_) => Err(Error::invalid("the previous tick was not confirmed: tick again before you push")),
        }
    }

    /// A step of gradients would wait for the worker's own hold, and leave the clock of its resident rows behind.
    pub(crate) fn check_stepwise(&self) -> Result<(), Error> {
        if self.resident.as_ref().is_some_and(|closed| !closed.is_cancelled()) {
            return Err(Error::invalid(
                "the worker trains on resident rows, so it cannot push or tick by itself",
            ));
        }
        Ok(())
    }

    fn options(&self) -> PushOptions {
        PushOptions { clock: self.clock, ..PushOptions::default() }
    }

    /// Ends the step and records `cursor`, from which a replacement would resume. Then waits for the other
    /// workers, with no time limit, until the job's staleness bound allows the next step.
    ///
    /// # Errors
    /// If a [`Worker::push_begin`] failed, returns its error (a timeout is always an [`Error::PartialPush`]).
    /// The step stays open, and the next tick ends it without the unapplied rows. After
    /// [`Error::Unavailable`], the step may have ended, and repeating the call is safe. With `Sum` or `Mean`
    /// aggregation, you must repeat it before pushing again. `Fenced` and `JobAborted` are final.
    pub async fn tick(&mut self, cursor: &[u8]) -> Result<(), Error> {
        self.tick_with_progress(cursor, Vec::new()).await
    }

    /// Leases another partition of the job's data. `held` lists those leased before and not yet reported as finished by a tick.
    /// If the reply has no partition and the pass is unfinished, tick and ask again.
    ///
    /// # Errors
    /// `Conflict` if another pass is unfinished. Also `Fenced`, `JobAborted` or [`Error::Unavailable`].
    pub async fn lease_partition(
        &self,
        pass: DataPass,
        held: Vec<u32>,
    ) -> Result<LeasePartitionReply, Error> {
        self.check()?;
        lease(&self.client, self.identity, (pass, held), self.clock).await.map_err(|error| self.note(error))
    }

    /// Like [`Worker::tick`], and records with the step how far the worker has consumed its leased partitions.
    ///
    /// # Errors
    /// As [`Worker::tick`], or `Invalid` if the worker has not leased a partition. Then join the job again.
    pub async fn tick_with_progress(
        &mut self,
        cursor: &[u8],
        progress: Vec<PartitionProgress>,
    ) -> Result<(), Error> {
        self.settle().await?;
        let position = Position::new(cursor, progress)?;
        self.check_stepwise()?;
        if let Some(contribution) = self.contribution.clone() {
            contribution.settle_rates().await;
            return self.end_summed_step(&contribution, position).await;
        }
        self.come_to(Meeting::Step(position)).await
    }

    /// Waits until every worker has reached the same number of barriers.
    ///
    /// # Errors
    /// As [`Worker::tick`].
    pub async fn barrier(&mut self) -> Result<(), Error> {
        self.settle().await?;
        self.come_to(Meeting::Barrier).await
    }

    /// Leaves the job, so that the other workers no longer wait for this one.
    ///
    /// # Errors
    /// As [`Worker::tick`]. `Invalid` means that it has left, but no confirmed tick covers its buffered pushes.
    pub async fn leave(self) -> Result<(), Error> {
        Worker::leave_place(&mut Some(self)).await
    }

    /// Like [`Worker::leave`], but sets `place` to `None` only once the worker has left, so that a failed
    /// call can be retried. Does nothing if `place` is already `None`.
    ///
    /// # Errors
    /// As [`Worker::leave`].
    pub async fn leave_place(place: &mut Option<Worker>) -> Result<(), Error> {
        let Some(worker) = place else { return Ok(()) };
        worker.settle().await?;
        let is_left_out = worker.contribution.as_ref().is_some_and(|contribution| !contribution.is_empty());
        let is_ending = worker.ending.is_some();
        let request = LeaveJobRequest { worker: Some(worker.identity) };
        let inner = &worker.client.inner;
        let leaving = call(inner, "leave a job", |mut client| async move { client.leave_job(request).await });
        inner.parent().inner.untie_with(worker.identity, leaving).await?;
        *place = None;
        if is_left_out {
            let what = if is_ending {
                "the worker has left before the end of its step was confirmed: whether the step's pushes \
                 were applied is unknown"
            } else {
                "the worker has left in the middle of a step: what it pushed since its last tick is not applied"
            };
            return Err(Error::refused(ErrorKind::Invalid, what));
        }
        Ok(())
    }

    /// Waits for what was begun, one after the other. What failed is told once, and the rest is waited for when this is called
    /// again.
    pub(crate) async fn settle(&mut self) -> Result<(), Error> {
        self.check()?;
        loop {
            if let Some(error) = self.failed.clone() {
                let told = self.judge(error).await;
                self.failed = None;
                return Err(told);
            }
            let Some(begun) = self.begun.front_mut() else { return Ok(()) };
            let settled = begun.await;
            self.begun.pop_front();
            // Tasks end early only with the client.
            self.failed = settled.unwrap_or(Err(Error::Closed)).err();
        }
    }

    fn check(&self) -> Result<(), Error> {
        match &*self.fenced.lock() {
            Some(refusal) => Err(Error::Refused(refusal.clone())),
            None => Ok(()),
        }
    }

    /// Remembers that the worker is fenced, if that is what an error says.
    fn note(&self, error: Error) -> Error {
        if let Error::Refused(refusal) = &error
            && refusal.kind.action() == Action::Rejoin
        {
            *self.fenced.lock() = Some(refusal.clone());
        }
        error
    }

    /// What is behind a push that failed: its session ends when the worker is fenced. What is known of its ids stays said.
    async fn judge(&self, error: Error) -> Error {
        let request = &RenewWorkerRequest { worker: Some(self.identity), report: None };
        let inner = &self.client.inner;
        let within = JUDGE_WITHIN.min(inner.options.deadline);
        let asked = call_within(inner, "renew a worker", within, |mut client| async move {
            client.renew_worker(request.clone()).await
        });
        let Err(Error::Refused(refusal)) = asked.await else { return error };
        if refusal.kind.action() != Action::Rejoin {
            return error;
        }
        *self.fenced.lock() = Some(refusal.clone());
        match error {
            Error::PartialPush(mut partial) => {
                partial.kind = Some(refusal.kind);
                partial.cause = refusal.message;
                Error::PartialPush(partial)
            }
            _ => Error::Refused(refusal),
        }
    }
}

pub(crate) async fn lease(
    client: &Client,
    worker: WorkerIdentity,
    (pass, held): (DataPass, Vec<u32>),
    clock: u64,
) -> Result<LeasePartitionReply, Error> {
    let request = LeasePartitionRequest { worker: Some(worker), pass: Some(pass), held, clock };
    let told = call(&client.inner, "lease a partition", |mut client| {
        let request = request.clone();
        async move { client.lease_partition(request).await }
    });
    told.await
}
