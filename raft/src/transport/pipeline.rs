//! A stream of AppendEntries, many in flight, answered in order.
//!
//! Invariants:
//! - requests are queued on the lane in order, and results are yielded in that order;
//! - at most `bytes_max` (or one request) and `REQUESTS_MAX` are unanswered;
//! - a request that only announces a commit waits briefly, unless that commit is awaited on followers, and is dropped
//!   unanswered if another one follows it;
//! - no answer for `idle_max` while something is unanswered ends the stream with a timeout.
//!
//! Not here: reading the log (openraft's replication does, bounded by `log_store`).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use evershard_storage::mutants::Mutant;
use futures_util::{Stream, StreamExt};
use openraft::errors::{RPCError, Timeout};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{Instant as _, RPCTypes};

use super::acknowledged::Acknowledged;
use super::codec::{append_body, append_bytes, decode_append_reply, encode_append_reply};
use super::network::rpc_error;
use super::{FrameKind, Lane, ReplyFuture, Target, Transport, TransportError};
use crate::activity::Activity;
use crate::state_machine::StateMachine;
use crate::stretch::real_elapsed;
use crate::type_config::{LogId, Payload, RaftEntry, Runtime, TypeConfig};

/// Unanswered requests at most. The receiver's session queue is as long.
pub(crate) const REQUESTS_MAX: usize = 64;

/// How long a commit announcement waits for the next entries, which carry the commit index anyway.
const COMMIT_DELAY: Duration = Duration::from_millis(10);
/// Under load the next entries come later, so the delay grows with the round trip, up to this.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(150);

struct Delayed<RT: Runtime> {
    request: AppendEntriesRequest<TypeConfig<RT>>,
    due: Pin<Box<RT::Sleep>>,
}

struct Unanswered<RT: Runtime> {
    bytes: usize,
    has_entries: bool,
    sent_at: RT::Instant,
    reply: ReplyFuture,
}

/// See the module.
pub(crate) struct Pipeline<RT: Runtime, S> {
    input: Option<S>,
    transport: Arc<dyn Transport>,
    sender: u64,
    target: Target,
    acknowledged: Arc<Acknowledged>,
    activity: Arc<Activity>,
    state_machine: Weak<dyn StateMachine>,
    /// In which the sender leads: a stream ends with its leadership.
    term: u64,
    unanswered: VecDeque<Unanswered<RT>>,
    unanswered_bytes: usize,
    /// The last entry sent on this stream.
    sent: Option<LogId>,
    /// The last entry whose commit must be announced at once, until it is.
    awaited: Option<LogId>,
    delayed: Option<Delayed<RT>>,
    /// Of the last request with entries.
    round_trip: Duration,
    bytes_max: usize,
    idle_max: Duration,
    progress_at: RT::Instant,
    idle: Option<Pin<Box<RT::Sleep>>>,
}

impl<RT, S> Pipeline<RT, S>
where
    RT: Runtime,
    S: Stream<Item = AppendEntriesRequest<TypeConfig<RT>>> + Send + Unpin + 'static,
{
    pub(crate) fn new(
        input: S,
        transport: Arc<dyn Transport>,
        (sender, target): (u64, Target),
        state_machine: Weak<dyn StateMachine>,
        (acknowledged, activity): (Arc<Acknowledged>, Arc<Activity>),
        bytes_max: usize,
        idle_max: Duration,
    ) -> Self {
        Self {
            input: Some(input),
            transport,
            sender,
            target,
            acknowledged,
            activity,
            state_machine,
            round_trip: Duration::ZERO,
            term: 0,
            unanswered: VecDeque::new(),
            unanswered_bytes: 0,
            sent: None,
            awaited: None,
            delayed: None,
            bytes_max,
            idle_max,
            progress_at: RT::Instant::now(),
            idle: None,
        }
    }

    fn send_ready(&mut self, cx: &mut Context<'_>) {
        while self.unanswered_bytes < self.bytes_max && self.unanswered.len() < REQUESTS_MAX {
            let Some(input) = &mut self.input else { return };
            match input.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => {
                    let superseded = self.delayed.take();
                    let is_commit_only =
                        request.entries.is_empty() && self.sent.is_some() && request.prev_log_id == self.sent;
                    if is_commit_only && self.awaited.is_none() {
                        let delay = (8 * self.round_trip).clamp(COMMIT_DELAY, COMMIT_DELAY_MAX);
                        let due = superseded.map_or_else(|| Box::pin(RT::sleep(delay)), |old| old.due);
                        self.delayed = Some(Delayed { request, due });
                    } else {
                        self.send(&request);
                    }
                }
                end @ (Poll::Ready(None) | Poll::Pending) => {
                    if end.is_ready() {
                        self.input = None;
                    }
                    let is_due = |delayed: &mut Delayed<RT>| {
                        end.is_ready() || delayed.due.as_mut().poll(cx).is_ready()
                    };
                    if let Some(delayed) = self.delayed.take_if(is_due) {
                        self.send(&delayed.request);
                    }
                    return;
                }
            }
        }
    }

    fn send(&mut self, request: &AppendEntriesRequest<TypeConfig<RT>>) {
        let sent_at = RT::Instant::now();
        if self.unanswered.is_empty() {
            self.progress_at = sent_at;
        }
        self.term = request.vote.leader_id.term;
        if self.sent.is_none() {
            // An earlier stream may have sent awaited entries.
            self.awaited = request.prev_log_id;
        }
        let awaited = request.entries.iter().rfind(|entry| self.is_awaited(entry)).map(|entry| entry.log_id);
        self.awaited = awaited.or(self.awaited).filter(|awaited| Some(*awaited) > request.leader_commit);
        self.sent = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let reply = self.transport.call(&self.target, Lane::Log, FrameKind::Append, append_body(request));
        let reply = if Mutant::CommitWithoutQuorum.is_on() { kept::<RT>(self.sent, reply) } else { reply };
        let bytes = append_bytes(request);
        self.unanswered_bytes += bytes;
        self.unanswered.push_back(Unanswered {
            bytes,
            has_entries: !request.entries.is_empty(),
            sent_at,
            reply,
        });
    }

    fn is_awaited(&self, entry: &RaftEntry) -> bool {
        let Payload::Normal(command) = &entry.payload else { return true };
        self.state_machine.upgrade().is_some_and(|machine| machine.is_awaited_on_followers(&command.payload))
    }

    /// Ready when nothing was answered for too long.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let deadline = self.progress_at + self.idle_max;
            let sleep = self.idle.get_or_insert_with(|| Box::pin(RT::sleep_until(deadline)));
            if sleep.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            self.idle = None;
            if RT::Instant::now() >= deadline {
                return Poll::Ready(());
            }
        }
    }

    fn decoded(
        &self,
        answer: Result<bytes::Bytes, TransportError>,
    ) -> Result<AppendResult<TypeConfig<RT>>, RPCError<TypeConfig<RT>>> {
        let body = answer.map_err(rpc_error)?;
        let answer = decode_append_reply(body).map_err(|error| {
            rpc_error(TransportError::Damaged { peer: self.target.peer.clone(), reason: error.to_string() })
        })?;
        self.acknowledged.learn::<RT>(&self.target, self.term, &answer);
        Ok(answer)
    }
}

impl<RT, S> Stream for Pipeline<RT, S>
where
    RT: Runtime,
    S: Stream<Item = AppendEntriesRequest<TypeConfig<RT>>> + Send + Unpin + 'static,
{
    type Item = Result<AppendResult<TypeConfig<RT>>, RPCError<TypeConfig<RT>>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.send_ready(cx);
        let Some(front) = this.unanswered.front_mut() else {
            return if this.input.is_none() { Poll::Ready(None) } else { Poll::Pending };
        };
        match front.reply.as_mut().poll(cx) {
            Poll::Ready(answer) => {
                let (bytes, has_entries, sent_at) = (front.bytes, front.has_entries, front.sent_at);
                this.unanswered.pop_front();
                this.unanswered_bytes -= bytes;
                this.progress_at = RT::Instant::now();
                if has_entries {
                    this.round_trip = real_elapsed(sent_at);
                }
                Poll::Ready(Some(this.decoded(answer)))
            }
            Poll::Pending => match this.poll_idle(cx) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(()) => {
                    this.input = None;
                    this.unanswered.clear();
                    this.unanswered_bytes = 0;
                    Poll::Ready(Some(Err(RPCError::Timeout(Timeout {
                        action: RPCTypes::AppendEntries,
                        id: this.sender,
                        target: this.target.replica,
                        timeout: this.idle_max,
                    }))))
                }
            },
        }
    }
}

impl<RT: Runtime, S> Unpin for Pipeline<RT, S> {}

impl<RT: Runtime, S> Drop for Pipeline<RT, S> {
    fn drop(&mut self) {
        // openraft resends lost entries, but not a lost commit index.
        self.activity.inform(self.target.replica);
    }
}

/// For the test mutant `CommitWithoutQuorum`: turns a failed call into a reply that acknowledges all entries up to `last`.
fn kept<RT: Runtime>(last: Option<LogId>, reply: ReplyFuture) -> ReplyFuture {
    let answer = encode_append_reply::<RT>(&Ok(last));
    Box::pin(async move { reply.await.or(Ok(answer)) })
}
