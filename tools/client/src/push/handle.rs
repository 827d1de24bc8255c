//! A push under way, until every message of it is settled.
//!
//! Invariants:
//! - a push is acknowledged when every id of it is applied, over all its waits: what an earlier wait found refused or unknown
//!   stays so;
//! - a retry sends what was sent before under its old numbers, and what was never sent after that, in the order of the push.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{PushReceipt, submit};
use crate::context::Inner;
use crate::push_lane::{InFlight, MessageContent, ParkedPush, Settled};
use crate::tie::Writer;
use crate::{Error, ErrorKind, PartialPush, Refusal};

/// One message of a push.
#[derive(Debug)]
struct Part {
    group: u64,
    ids: Vec<u64>,
    state: State,
}

#[derive(Debug)]
enum State {
    UnderWay(oneshot::Receiver<Settled>),
    /// Sent, and not settled in time.
    Parked(ParkedPush),
    /// Never sent.
    Unsent(MessageContent),
}

/// A push in flight. Call [`PushHandle::wait`] for its result. Dropping the handle does not cancel the push.
#[derive(Debug)]
#[must_use = "a push may fail"]
pub struct PushHandle {
    inner: Arc<Inner>,
    /// Keeps the connections open, if `inner` is only tied to this client.
    _client: Arc<Inner>,
    parts: Vec<Part>,
    /// The second stage.
    held: Vec<Part>,
    /// Ids that were settled, by outcome.
    applied: Vec<u64>,
    refused: Vec<u64>,
    lost: Vec<u64>,
    /// Messages that were settled, by outcome: one that clears a table has no ids.
    settled: Settlements,
    first_refusal: Option<Refusal>,
    /// Why the first of the others is not applied.
    first_cause: Option<String>,
    pub(super) receipt: PushReceipt,
    since: Instant,
}

/// Messages by what became of them.
#[derive(Debug, Clone, Copy, Default)]
struct Settlements {
    applied: usize,
    refused: usize,
    lost: usize,
}

impl PushHandle {
    pub(super) fn new(client: Arc<Inner>, writer: &Writer<'_>) -> Self {
        PushHandle {
            inner: writer.inner.clone(),
            _client: client,
            parts: Vec::new(),
            held: Vec::new(),
            applied: Vec::new(),
            refused: Vec::new(),
            lost: Vec::new(),
            settled: Settlements::default(),
            first_refusal: None,
            first_cause: None,
            receipt: PushReceipt::default(),
            since: Instant::now(),
        }
    }

    /// Adds a message that was handed over.
    pub(super) fn add(&mut self, group: u64, ids: Vec<u64>, settles: oneshot::Receiver<Settled>) {
        self.parts.push(Part { group, ids, state: State::UnderWay(settles) });
    }

    pub(super) fn hold(&mut self, group: u64, ids: Vec<u64>, content: MessageContent) {
        self.held.push(Part { group, ids, state: State::Unsent(content) });
    }

    /// Waits until every message of the push is acknowledged, refused or timed out.
    ///
    /// # Errors
    /// [`Error::Refused`] if the entire push was refused, and [`Error::Unavailable`] if none of it was sent.
    /// Any other incomplete push returns [`Error::PartialPush`], which has each id's outcome and allows a
    /// retry.
    pub async fn wait(self) -> Result<PushReceipt, Error> {
        self.wait_in_stages(async {}).await
    }

    /// As [`PushHandle::wait`], for [`crate::Client::push_staged_begin`]. If all urgent rows are applied, `pause` runs before the
    /// others are sent.
    ///
    /// # Errors
    /// As [`PushHandle::wait`], for both stages together.
    pub async fn wait_in_stages(mut self, pause: impl Future<Output = ()>) -> Result<PushReceipt, Error> {
        self.settle().await?;
        // After a timeout or the end of the session, the second stage is reported as unsent.
        let goes_on = !self.held.is_empty() && self.parts.is_empty() && self.settled.lost == 0;
        self.parts.append(&mut self.held);
        if goes_on {
            if self.settled.refused == 0 {
                pause.await;
            }
            self.settle().await?;
        }
        if self.first_refusal.as_ref().is_some_and(|refusal| refusal.kind == ErrorKind::UnknownTable) {
            // If the namespace was restored, the next push reaches the restored table.
            let _ = self.inner.refresh_numbers().await;
        }
        self.conclude()
    }

    fn settle(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut parts = VecDeque::from(self.resume().await?);
            while let Some((group, ids, settles)) = parts.pop_front() {
                let closed =
                    |_| Settled::Expired("the client was closed while the push was not acknowledged".into());
                self.take_in(group, ids, settles.await.unwrap_or_else(closed), &mut parts);
            }
            Ok(())
        })
    }

    /// Gets everything under way that is not: first what has numbers, then what has none.
    async fn resume(&mut self) -> Result<Vec<InFlight>, Error> {
        let deadline = self.inner.deadline();
        if self.settled.lost == 0 {
            // What an earlier wait complained of is about to be tried again.
            self.first_cause = None;
        }
        let mut under_way = Vec::with_capacity(self.parts.len());
        let mut unsent = Vec::new();
        for part in std::mem::take(&mut self.parts) {
            match part.state {
                State::UnderWay(settles) => under_way.push((part.group, part.ids, settles)),
                State::Parked(parked) => under_way.push((part.group, part.ids, parked.retry(deadline))),
                State::Unsent(content) => unsent.push((part.group, part.ids, content)),
            }
        }
        for (group, ids, content) in unsent {
            let settles = submit(&self.inner, group, content, deadline).await?;
            under_way.push((group, ids, settles));
        }
        Ok(under_way)
    }

    fn take_in(&mut self, group: u64, ids: Vec<u64>, settled: Settled, rest: &mut VecDeque<InFlight>) {
        match settled {
            Settled::Split(pieces) => pieces.into_iter().rev().for_each(|piece| rest.push_front(piece)),
            Settled::Applied => {
                self.settled.applied += 1;
                self.applied.extend(ids);
            }
            Settled::Refused(refusal) => {
                self.settled.refused += 1;
                self.refused.extend(ids);
                self.first_refusal.get_or_insert(refusal);
            }
            Settled::Expired(why) => {
                self.first_cause.get_or_insert(why);
                self.settled.lost += 1;
                self.lost.extend(ids);
            }
            Settled::Unsent(unsent) => {
                self.first_cause.get_or_insert(unsent.why);
                self.parts.push(Part { group, ids, state: State::Unsent(unsent.content) });
            }
            Settled::Parked(token) => {
                self.first_cause.get_or_insert_with(|| token.cause.clone());
                self.parts.push(Part { group, ids, state: State::Parked(token) });
            }
        }
    }

    fn conclude(self) -> Result<PushReceipt, Error> {
        let Settlements { applied, refused, lost } = self.settled;
        if self.parts.is_empty() && refused == 0 && lost == 0 {
            self.inner.stats.answered(self.since);
            return Ok(self.receipt);
        }
        let ids_where = |wanted: fn(&State) -> bool| -> Vec<u64> {
            self.parts.iter().filter(|p| wanted(&p.state)).flat_map(|p| p.ids.iter().copied()).collect()
        };
        let unsent = ids_where(|state| matches!(state, State::Unsent(_)));
        let parked = ids_where(|state| !matches!(state, State::Unsent(_)));
        let cause = self.first_cause.clone().map(|cause| match self.parts.first() {
            Some(part) if lost == 0 => self.inner.routing.explain(part.group, cause),
            _ => cause,
        });
        let is_parked = self.parts.iter().any(|part| !matches!(part.state, State::Unsent(_)));
        if applied == 0 && lost == 0 && !is_parked {
            if self.parts.is_empty()
                && let Some(refusal) = self.first_refusal
            {
                return Err(Error::Refused(refusal));
            }
            if refused == 0 {
                return Err(Error::Unavailable {
                    operation: "push".into(),
                    tried: self.inner.routing.addresses(),
                    last: cause.unwrap_or_default(),
                    elapsed: self.since.elapsed(),
                });
            }
        }
        let unknown = [self.lost.as_slice(), &parked, &unsent].concat();
        let refusal = self.first_refusal.clone();
        let kind = refusal.as_ref().map(|refusal| refusal.kind);
        let cause = refusal.map(|refusal| refusal.message).or(cause).unwrap_or_default();
        let (applied, refused) = (self.applied.clone(), self.refused.clone());
        let retry = (!self.parts.is_empty()).then(|| Arc::new(Mutex::new(Some(self))) as _);
        Err(Error::PartialPush(Box::new(PartialPush {
            applied,
            refused,
            unknown,
            unsent,
            cause,
            kind,
            retry,
        })))
    }
}

impl PartialPush {
    /// Continues the push, so that each id that was not refused is applied exactly once. Waiting on the
    /// returned handle resends the unacknowledged messages with their original sequence numbers, and then
    /// sends the unsent ones. It succeeds only if every id of the original push is applied.
    ///
    /// Returns `None` if nothing can be retried, or if this error was already retried. Dropping the error
    /// abandons the push, and the outcome of its unacknowledged messages stays unknown.
    ///
    /// Unsent messages are applied after any pushes started in the meantime. The error owns their bytes,
    /// which count towards [`crate::ClientOptions::push_bytes_in_flight`] only while they are in flight.
    #[must_use]
    pub fn retry(&self) -> Option<PushHandle> {
        self.retry.as_ref()?.downcast_ref::<Mutex<Option<PushHandle>>>()?.lock().take()
    }
}
