//! Ends of steps, and barriers: where a worker meets the others.
//!
//! The servers record how many of each it has come to. A call that was given up half-way, or that nobody answered in time, may be
//! recorded all the same. Then the numbers here are behind: what comes next would be taken for a repetition, or for a late one, and be
//! recorded nowhere, while the worker goes on.
//!
//! Invariants:
//! - what was begun and not heard of is made again, as it was, before anything else is begun;
//! - who has pushed since its last tick says so at a barrier: a checkpoint that is cut there would have half of its step.
//!
//! Not here: steps that are summed (`summed`), who waits for whom (the servers).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use evershard_proto::limits::CURSOR_BYTES_MAX;
use evershard_proto::v1::{PartitionProgress, Span, TickReply, TickRequest};
use futures_util::future::BoxFuture;

use super::Worker;
use crate::Error;
use crate::job_call::call;

/// How long a node is asked to wait for the other workers in one call.
pub(super) const WAIT_MS: u32 = 3000;

/// Where a worker is in its data at the end of a step.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Position {
    pub(super) cursor: Bytes,
    pub(super) progress: Vec<PartitionProgress>,
    /// Set if it ends a span of steps.
    pub(super) span: Option<Span>,
}

impl Position {
    pub(super) fn new(cursor: &[u8], progress: Vec<PartitionProgress>) -> Result<Self, Error> {
        if cursor.len() > CURSOR_BYTES_MAX {
            let what = format!("a cursor has at most {CURSOR_BYTES_MAX} bytes, not {}", cursor.len());
            return Err(Error::invalid(what));
        }
        Ok(Position { cursor: Bytes::copy_from_slice(cursor), progress, span: None })
    }
}

/// What a worker meets the others at.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Meeting {
    /// The end of its step, with the cursor.
    Step(Position),
    /// Its next barrier.
    Barrier,
}

impl Worker {
    /// Comes to a meeting, and returns when the job lets the worker go on.
    pub(super) fn come_to(&mut self, meeting: Meeting) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // Who has pushed since is in its next step, and may end that with the same cursor.
            let has_gone_on = meeting != Meeting::Barrier && self.has_pushed();
            if self.meeting.as_ref().is_some_and(|begun| *begun != meeting || has_gone_on) {
                self.meet().await?;
            }
            if self.meeting.is_none() && meeting != Meeting::Barrier {
                self.pushed_before = self.client.inner.lanes.submitted();
            }
            self.meeting = Some(meeting);
            self.meet().await
        })
    }

    /// Between two steps, waits as at the last tick, so that a checkpoint can be cut. Does nothing in the middle of a step.
    #[doc(hidden)]
    pub async fn repeat_tick(&mut self) -> Result<(), Error> {
        if self.contribution.is_some()
            || self.meeting.is_some()
            || self.has_pushed()
            || !self.begun.is_empty()
        {
            return Ok(());
        }
        let (worker, clock, barriers) = (Some(self.identity), self.clock, self.barriers);
        self.wait_for_others(TickRequest { worker, clock, barriers, wait_ms: WAIT_MS, ..Default::default() })
            .await
    }

    /// Whether it has pushed since the end of its last step was begun.
    fn has_pushed(&self) -> bool {
        self.client.inner.lanes.submitted() != self.pushed_before
    }

    /// The meeting that was begun, to its end.
    async fn meet(&mut self) -> Result<(), Error> {
        let Some(meeting) = self.meeting.clone() else { return Ok(()) };
        let (clock, barriers, Position { cursor, progress, .. }) = match &meeting {
            Meeting::Step(position) => (self.clock + 1, self.barriers, position.clone()),
            Meeting::Barrier => (self.clock, self.barriers + 1, Position::default()),
        };
        let in_mid_step = meeting == Meeting::Barrier && self.has_pushed();
        let request = TickRequest {
            worker: Some(self.identity),
            clock,
            barriers,
            cursor,
            wait_ms: WAIT_MS,
            in_mid_step,
            progress,
        };
        self.wait_for_others(request).await?;
        (self.clock, self.barriers, self.meeting) = (clock, barriers, None);
        if let Meeting::Step(Position { cursor, .. }) = meeting {
            self.cursor = cursor;
        }
        Ok(())
    }

    async fn wait_for_others(&self, request: TickRequest) -> Result<(), Error> {
        loop {
            self.check()?;
            let told = call(&self.client.inner, "end a step", |mut client| {
                let request = request.clone();
                async move { client.tick(request).await }
            });
            let TickReply { may_go_on, slowest, waits_for } = told.await.map_err(|error| self.note(error))?;
            if may_go_on {
                return Ok(());
            }
            if self.waits_no_more.load(Ordering::Relaxed) {
                return Err(Error::Closed);
            }
            tracing::debug!(
                rank = self.identity.rank,
                clock = request.clock,
                slowest,
                ?waits_for,
                "waiting for other workers"
            );
        }
    }
}
