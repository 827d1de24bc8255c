//! Ends a step of a job that sums its steps: one step of gradients, or a span of steps on resident rows.

use bytes::Bytes;
use evershard_proto::push_body::PushBodyBuilder;
use evershard_proto::v1::{
    ArriveAtStepReply, ArriveAtStepRequest, CompleteStepRequest, ErrorKind, JoinJobReply, PartitionProgress,
    Span, WorkerIdentity,
};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::Worker;
use super::meeting::{Position, WAIT_MS};
use crate::Error;
use crate::contribution::{Contribution, Progress};
use crate::job_call::call;

impl Worker {
    /// Sends the records of a span. A repeated commit has no `parts`: its end sends what the shards lack.
    pub(crate) async fn deliver_span(&self, parts: Option<Vec<(u64, PushBodyBuilder)>>) -> Result<(), Error> {
        if let Some(parts) = parts
            && let Err(error) = self.summed()?.begin_span(&self.client.inner, parts).await
        {
            return Err(self.judge(error).await);
        }
        Ok(())
    }

    pub(crate) async fn end_span(
        &mut self,
        span: &Span,
        cursor: &[u8],
        progress: Vec<PartitionProgress>,
    ) -> Result<(), Error> {
        let position = Position { span: Some(span.clone()), ..Position::new(cursor, progress)? };
        self.end_summed_step(&self.summed()?, position).await
    }

    /// Another worker of the job at this one's clock, to end a span on its behalf. It does not renew that worker's lease.
    pub(crate) fn stand_in(&self, rank: u32, epoch: u64) -> Worker {
        let identity = WorkerIdentity { rank, epoch, ..self.identity };
        let joined = JoinJobReply {
            clock: self.clock,
            definition: Some(self.definition.clone()),
            ..Default::default()
        };
        Worker::with_lease(self.client.clone(), identity, joined, CancellationToken::new())
    }

    /// Takes note that the job's first worker has committed spans up to `clock` on this one's behalf.
    ///
    /// # Errors
    /// INVALID for an earlier clock, or in the middle of a step.
    #[doc(hidden)]
    pub fn advance(&mut self, clock: u64, cursor: &[u8]) -> Result<(), Error> {
        self.check_open()?;
        let contribution = self.summed()?;
        if clock < self.clock || !contribution.is_empty() {
            return Err(Error::invalid("a worker can advance only between two steps, and to a later one"));
        }
        contribution.move_to(clock, false);
        self.clock = clock;
        self.cursor = Bytes::copy_from_slice(cursor);
        Ok(())
    }

    fn summed(&self) -> Result<Contribution, Error> {
        self.contribution.clone().ok_or_else(|| Error::invalid("the job does not sum its steps"))
    }

    /// Normally the meta leader ends the step. Otherwise the worker delivers its parts, arrives, has the publication applied
    /// and reports that. Each of these is idempotent.
    pub(super) fn end_summed_step<'a>(
        &'a mut self,
        contribution: &'a Contribution,
        position: Position,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let inner = self.client.inner.clone();
            if self.ending.is_none() {
                self.ending = Some(position.clone());
                if contribution
                    .finish(&inner, self.arrival(&position, false))
                    .await
                    .map_err(|error| self.note(error))?
                {
                    self.clock += position.span.as_ref().map_or(1, |span| span.steps);
                    self.cursor = position.cursor;
                    self.ending = None;
                    contribution.move_to(self.clock, false);
                    return Ok(());
                }
            }
            let (mut is_delivered, mut is_stuck) = (false, false);
            loop {
                self.check()?;
                if !is_delivered && let Err(error) = contribution.deliver(&inner).await {
                    return Err(self.judge(error).await);
                }
                // From here on the shards may apply it, whoever hears of it.
                let position = self.ending.get_or_insert_with(|| position.clone()).clone();
                let arrived = self.arrive(&position, is_stuck).await?;
                let ArriveAtStepReply { publication, over, counted, step, waits_for } = arrived;
                (is_delivered, is_stuck) = (false, false);
                if over && !counted && position.span.is_some() {
                    let what = "the job has gone on without the worker's span: join it again";
                    return Err(self.note(Error::refused(ErrorKind::Fenced, what)));
                }
                if over {
                    // Too late for a step that the others ended without it: its gradients go with the next one.
                    contribution.move_to(step, !counted);
                    self.clock = step;
                    if counted {
                        self.cursor = position.cursor;
                        self.ending = None;
                        return Ok(());
                    }
                    continue;
                }
                let Some(publication) = publication else {
                    tracing::debug!(rank = self.identity.rank, step, ?waits_for, "waiting for other workers");
                    continue;
                };
                match contribution.apply(&inner, &publication).await {
                    Ok(Progress::Applied) => {
                        self.complete(step).await?;
                        is_delivered = true;
                    }
                    // It takes long, and has what a worker contributed that may be dead by now.
                    Ok(Progress::UnderWay) => {}
                    // Some leader lacks what others contribute: they will see it, or are gone.
                    Ok(Progress::Collecting) => is_stuck = true,
                    Err(error) => return Err(self.judge(error).await),
                }
            }
        })
    }

    fn arrival(&self, position: &Position, stuck: bool) -> ArriveAtStepRequest {
        ArriveAtStepRequest {
            worker: Some(self.identity),
            step: self.clock,
            cursor: position.cursor.clone(),
            progress: position.progress.clone(),
            wait_ms: WAIT_MS,
            stuck,
            span: position.span.clone(),
        }
    }

    async fn arrive(&self, position: &Position, stuck: bool) -> Result<ArriveAtStepReply, Error> {
        let request = self.arrival(position, stuck);
        let told = call(&self.client.inner, "arrive at a step's end", |mut client| {
            let request = request.clone();
            async move { client.arrive_at_step(request).await }
        });
        told.await.map_err(|error| self.note(error))
    }

    async fn complete(&self, step: u64) -> Result<(), Error> {
        let request = CompleteStepRequest { worker: Some(self.identity), step };
        let told = call(&self.client.inner, "end a step", |mut client| async move {
            client.complete_step(request).await
        });
        told.await.map(|_| ()).map_err(|error| self.note(error))
    }
}
