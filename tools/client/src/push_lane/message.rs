//! What travels in a lane, and what becomes of it.
//!
//! Invariant: what was never sent is handed back whole ([`Unsent`]), so that it can be sent later.

use std::time::Instant;

use bytes::Bytes;
use evershard_proto::push_body::PushBodyBuilder;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{PullReply, PullRequest, PushPullReply, PushPullRequest, PushRequest};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::{Error, Refusal};

/// What a message says, as long as it has no number.
#[derive(Debug)]
pub(crate) struct MessageContent {
    pub(crate) builder: PushBodyBuilder,
    pub(crate) clock: u64,
    pub(crate) rows: u64,
    pub(crate) read_back: Option<Box<ReadBack>>,
}

/// A pull that travels with a push and is answered after it. Best effort: `rows` is dropped if no reply has them.
#[derive(Debug)]
pub(crate) struct ReadBack {
    pub(crate) request: PullRequest,
    pub(crate) rows: oneshot::Sender<PullReply>,
}

/// A message that has no number yet.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) content: MessageContent,
    pub(crate) deadline: Instant,
    pub(crate) done: oneshot::Sender<Settled>,
    /// `None` for a piece of a parked message.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Submission {
    /// Hands the content back to whoever waits; the permit goes back to its semaphore.
    pub(super) fn return_unsent(self, why: impl Into<String>) {
        // With nobody to take it, the content goes away unsent.
        let _ = self.done.send(Settled::Unsent(Unsent { content: self.content, why: why.into() }));
    }

    /// As [`Submission::return_unsent`], unless sending it again is pointless.
    pub(super) fn fail_unsent(self, error: Error) {
        match (error.is_denied(), error) {
            (true, Error::Refused(refusal)) => drop(self.done.send(Settled::Refused(refusal))),
            (_, error) => self.return_unsent(error.to_string()),
        }
    }
}

/// A message that was never sent.
#[derive(Debug)]
pub(crate) struct Unsent {
    pub(crate) content: MessageContent,
    pub(crate) why: String,
}

/// What became of a message.
#[derive(Debug)]
pub(crate) enum Settled {
    /// Applied, once.
    Applied,
    /// Refused: nothing was changed.
    Refused(Refusal),
    /// Never sent: nothing was changed.
    Unsent(Unsent),
    /// The outcome stays unknown: its session ended, or its result is not kept any more.
    Expired(String),
    /// Not settled until its deadline; the lane goes on trying, and the token can ask again.
    Parked(ParkedPush),
    /// Its group was split without applying it. These pieces replace it, and are settled separately.
    Split(Vec<InFlight>),
}

/// A submitted message: its group, its ids, and what becomes of it.
pub(crate) type InFlight = (u64, Vec<u64>, oneshot::Receiver<Settled>);

/// A message that has a number, until it is settled.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) seq: u64,
    pub(super) body: Bytes,
    pub(super) rows: u64,
    pub(super) read_back: Option<Box<ReadBack>>,
    /// `None` once parked.
    pub(super) waiter: Option<(Instant, oneshot::Sender<Settled>)>,
    /// Times its content was sent.
    pub(super) attempts: u32,
    /// How many of these copies were turned away before they could be applied (`verdict`).
    pub(super) turned_away: u32,
    /// Times its body, as it is now, was answered by what settles nothing and should not happen (CORRUPT, INTERNAL).
    pub(super) failures: u32,
    /// It was taken over from a session that had ended: that is done once.
    pub(super) is_moved: bool,
    /// It was refused: its number is used up by an empty body, which is what `body` is then.
    pub(super) refusal: Option<Refusal>,
    pub(super) last: String,
    /// Given back once parked: nobody waits then, and a shard that is gone must not hold up pushes to the others. The lane's
    /// window bounds the bytes of parked messages.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Message {
    /// The request for the next attempt.
    pub(super) fn request(&self, group: u64) -> Request {
        let push = PushRequest { group, body: self.body.clone() };
        match &self.read_back {
            // Only on the first attempt: an error about the pull must never be taken for a verdict on an earlier copy.
            Some(read) if self.attempts == 0 && self.refusal.is_none() => {
                let pull = Some(read.request.clone());
                Request::PushPull(PushPullRequest { pull, push: Some(push), updated: true })
            }
            _ => Request::Push(push),
        }
    }

    /// Hands the rows of a combined reply to the caller, and returns the reply to the push alone.
    pub(super) fn deliver_rows(&mut self, reply: Reply) -> Reply {
        let Reply::PushPull(PushPullReply { pull, push: Some(push) }) = reply else { return reply };
        if let Some((read, rows)) = self.read_back.take().zip(pull) {
            let _ = read.rows.send(rows);
        }
        Reply::Push(push)
    }

    /// Whether a copy of its content may be applied, by what was answered: one was neither turned away nor refused.
    pub(super) fn may_be_applied(&self) -> bool {
        self.attempts > self.turned_away + u32::from(self.refusal.is_some())
    }
}

/// What a parked message's token asks of the lane.
#[derive(Debug)]
pub(super) enum Control {
    Retry { session: u64, seq: u64, deadline: Instant, done: oneshot::Sender<Settled> },
    GiveUp { session: u64, seq: u64 },
}

/// The right to ask again for a message that was not acknowledged in time. Dropping it gives the message up: the lane's
/// session ends, and the outcome stays unknown.
#[derive(Debug)]
pub(crate) struct ParkedPush {
    pub(super) session: u64,
    pub(super) seq: u64,
    /// Unbounded, and yet bounded: a token says one thing in its life, and none may be lost.
    pub(super) control: Option<mpsc::UnboundedSender<Control>>,
    pub(crate) cause: String,
}

impl ParkedPush {
    /// Asks for the message until another deadline, under its old number. The receiver fails when the client was closed.
    pub(crate) fn retry(mut self, deadline: Instant) -> oneshot::Receiver<Settled> {
        let (done, settled) = oneshot::channel();
        if let Some(control) = self.control.take() {
            let retry = Control::Retry { session: self.session, seq: self.seq, deadline, done };
            // A lane that has ended drops `done`, and the receiver says so.
            let _ = control.send(retry);
        }
        settled
    }
}

impl Drop for ParkedPush {
    fn drop(&mut self) {
        if let Some(control) = self.control.take() {
            // A lane that has ended has nothing to give up.
            let _ = control.send(Control::GiveUp { session: self.session, seq: self.seq });
        }
    }
}
