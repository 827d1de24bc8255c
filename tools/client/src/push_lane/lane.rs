//! The lane of one group.
//!
//! Invariants:
//! - numbers have no gaps: a message gets its number when it is first sent, and keeps it;
//! - a number's content never changes to other content that could be applied: a refused message leaves an empty body;
//! - the unacknowledged numbers span less than the results a server keeps: an answer that is asked for again is still there;
//! - an answer is judged by the body it answers (`verdict`);
//! - after any failure everything unacknowledged is sent again, in order, to whoever leads then;
//! - a message is settled exactly once;
//! - when the group turns out to be no more (a restore put others in its place), what may have been applied is unknown: the restored
//!   rows may have it, or not. Everything else is refused, and so is what comes after it;
//! - when the group is split, what it neither applied nor refused goes to its successors (`retirement`);
//! - when the session turns out to have ended and the oldest unacknowledged message was sent once, nothing unacknowledged was applied: all
//!   of it goes under a new session, and nobody hears of it.
//!
//! A result that a server does not keep any more (FORGOTTEN) leaves that one message unknown. Its number is used up, so the
//! session goes on; only what leaves a number open ends it.

mod retirement;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use evershard_proto::failure::Action;
use evershard_proto::limits::PUSHES_IN_FLIGHT_MAX;
use evershard_proto::push_body::{PushBodyBuilder, under_session};
use evershard_proto::v1::ErrorDetail;
use evershard_proto::v1::exchange_reply::Reply;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;

use super::LaneContext;
use super::message::{Control, Message, ParkedPush, Settled, Submission};
use super::verdict::{Sent, Verdict, turns_away};
use crate::backoff::Backoff;
use crate::node_channel::passing;
use crate::routing_cache::failover;
use crate::{Error, Refusal};

/// Answers that settle nothing and should not happen, until a message is taken back: a body that no server finds whole must
/// not stop its lane for ever.
const FAILURES_MAX: u32 = 8;

/// One try of one message.
struct Attempt {
    seq: u64,
    epoch: u64,
    /// It carried the empty body, not the content.
    empty: bool,
    /// The lowest unacknowledged number when it was sent.
    first_unacked: u64,
    address: String,
    result: Result<Reply, ErrorDetail>,
}

pub(super) struct Lane {
    group: u64,
    context: Arc<LaneContext>,
    submissions: mpsc::Receiver<Submission>,
    control: mpsc::UnboundedReceiver<Control>,
    control_sender: mpsc::UnboundedSender<Control>,
    waiting: VecDeque<Submission>,
    session: Option<u64>,
    gave_up: bool,
    /// What was heard of the session's end, until everything unacknowledged goes under a new one.
    expired: Option<Refusal>,
    next_seq: u64,
    unacked: VecDeque<Message>,
    /// Parked messages that were settled since, by (session, seq): until their tokens ask, or are dropped.
    settled: HashMap<(u64, u64), Settled>,
    /// Grows with every new round of sending: failures of older rounds are old news.
    epoch: u64,
    resend_at: Option<Instant>,
    /// No deadline ends before this, because the messages ahead are being acknowledged.
    patient_until: Instant,
    refresh: bool,
    /// The node whose failover ends the pause before resending.
    suspect: String,
    backoff: Backoff,
    attempts: FuturesUnordered<BoxFuture<'static, Attempt>>,
}

impl Lane {
    pub(super) fn new(
        group: u64,
        context: Arc<LaneContext>,
        submissions: mpsc::Receiver<Submission>,
        waiting: VecDeque<Submission>,
        gave_up: bool,
    ) -> Self {
        let (control_sender, control) = mpsc::unbounded_channel();
        Lane {
            group,
            context,
            submissions,
            control,
            control_sender,
            waiting,
            session: None,
            gave_up,
            expired: None,
            next_seq: 1,
            unacked: VecDeque::new(),
            settled: HashMap::new(),
            epoch: 0,
            resend_at: None,
            patient_until: Instant::now(),
            refresh: false,
            suspect: String::new(),
            backoff: Backoff::default(),
            attempts: FuturesUnordered::new(),
        }
    }

    pub(super) async fn run(mut self) {
        let routing = self.context.routing.clone();
        let mut split = std::pin::pin!(routing.splits.wait_for(self.group));
        let successors = loop {
            while self.resend_at.is_none() && self.has_room() {
                let Some(submission) = self.waiting.pop_front() else { break };
                self.begin(submission).await;
            }
            let deadline = self.next_deadline();
            let pause = self.resend_at.map(|at| at.saturating_duration_since(Instant::now()));
            let paused = failover::pause(
                &self.context.routing,
                (self.group, &self.suspect),
                pause.unwrap_or_default(),
            );
            tokio::select! {
                biased;
                Some(attempt) = self.attempts.next(), if !self.attempts.is_empty() => self.hear(attempt),
                Some(control) = self.control.recv() => self.obey(control),
                successors = &mut split => break successors,
                Some(submission) = self.submissions.recv() => self.waiting.push_back(submission),
                Some(()) = async { tokio::time::sleep_until(deadline?.into()).await; Some(()) } => self.expire(),
                is_replaced = paused, if pause.is_some() => self.resend(is_replaced).await,
            }
        };
        Box::pin(self.hand_over(successors)).await;
    }

    /// Whether another message may be sent: few are unacknowledged, and the oldest one's result would still be kept.
    fn has_room(&self) -> bool {
        let in_span = |oldest: &Message| self.next_seq - oldest.seq < PUSHES_IN_FLIGHT_MAX as u64;
        self.unacked.len() < self.context.options.pushes_in_flight && self.unacked.front().is_none_or(in_span)
    }

    /// Numbers a message and sends it for the first time.
    async fn begin(&mut self, submission: Submission) {
        let session = match self.session {
            Some(session) => session,
            None => match self.open_session(submission.deadline).await {
                Ok(session) => {
                    self.session = Some(session);
                    self.next_seq = 1;
                    session
                }
                Err(Error::Refused(refusal)) if refusal.kind.action() == Action::Rejoin => {
                    // The caller may have gone away.
                    let _ = submission.done.send(Settled::Refused(refusal));
                    return;
                }
                Err(error) => return submission.fail_unsent(error),
            },
        };
        let seq = self.next_seq;
        self.next_seq += 1;
        let Submission { content, deadline, done, permit } = submission;
        let message = Message {
            seq,
            body: content.builder.finish(session, seq, content.clock),
            rows: content.rows,
            read_back: content.read_back,
            waiter: Some((deadline, done)),
            attempts: 0,
            turned_away: 0,
            failures: 0,
            is_moved: false,
            refusal: None,
            last: String::from("no answer yet"),
            permit,
        };
        self.unacked.push_back(message);
        self.send(self.unacked.len() - 1).await;
    }

    /// One in which this lane has numbered nothing.
    async fn open_session(&mut self, deadline: Instant) -> Result<u64, Error> {
        if self.gave_up {
            self.context.sessions.open(deadline).await
        } else {
            self.context.sessions.shared(deadline).await
        }
    }

    async fn send(&mut self, at: usize) {
        let Some(address) = self.context.routing.leader(self.group) else {
            self.again(&passing(format!("no replica of group {} is known", self.group)), "");
            return;
        };
        let (epoch, first_unacked) = (self.epoch, self.unacked[0].seq);
        let message = &self.unacked[at];
        let (seq, empty) = (message.seq, message.refusal.is_some());
        let request = message.request(self.group);
        let within = self.context.options.attempt_timeout;
        // A node that takes nothing any more must not hold up the lane: it is the lane that tells whose deadline is over.
        let until = Instant::now() + within;
        let until = self.next_deadline().map_or(until, |deadline| deadline.min(until));
        let handed_over =
            tokio::time::timeout_at(until.into(), self.context.channels.send(&address, request)).await;
        let Ok(pending) = handed_over else {
            self.again(&passing(format!("{address}: it takes no requests")), &address);
            return;
        };
        self.unacked[at].attempts += u32::from(!empty);
        let (routing, group) = (self.context.routing.clone(), self.group);
        self.attempts.push(Box::pin(async move {
            let result = match failover::unless_silent(&routing, (group, &address), within, pending).await.0 {
                Some(Ok(result)) => result,
                Some(Err(_)) => Err(passing(format!("{address}: the connection broke"))),
                None => Err(passing(format!("{address}: no answer within {within:?}"))),
            };
            Attempt { seq, epoch, empty, first_unacked, address, result }
        }));
    }

    /// Takes in what became of a try.
    fn hear(&mut self, attempt: Attempt) {
        let Some(at) = self.unacked.iter().position(|m| m.seq == attempt.seq) else { return };
        let detail = match attempt.result.map(|reply| self.unacked[at].deliver_rows(reply)) {
            // Whichever body it answers: an empty one is answered so only when the content was applied before.
            Ok(Reply::Push(reply)) => {
                self.backoff.reset();
                self.context.routing.acked.note(self.group, reply.index, reply.applied_index);
                self.context.stats.acked(self.unacked[at].rows);
                self.context.channels.pushes.advance();
                self.patient_until = Instant::now() + self.context.options.deadline;
                return self.settle_at(at, Settled::Applied);
            }
            Ok(_) => passing(format!("{}: the reply does not match the request", attempt.address)),
            Err(detail) => detail,
        };
        if !attempt.empty && turns_away(detail.kind()) {
            self.unacked[at].turned_away += 1;
        }
        let emptied = self.unacked[at].refusal.is_some();
        let sent = Sent { empty: attempt.empty, emptied, first_unacked: attempt.first_unacked };
        let verdict = Verdict::of(&detail, sent);
        if verdict != Verdict::Ignore {
            self.unacked[at].last.clone_from(&detail.message);
        }
        let is_current = attempt.epoch == self.epoch;
        match verdict {
            Verdict::Ignore => {}
            Verdict::Again if is_current => self.again(&detail, &attempt.address),
            Verdict::Again => {}
            Verdict::Failed => {
                self.unacked[at].failures += 1;
                if self.unacked[at].failures < FAILURES_MAX {
                    if is_current {
                        self.again(&detail, &attempt.address);
                    }
                } else if emptied {
                    // Nobody takes the number, and nothing can pass it.
                    self.end_session(&detail.message);
                } else {
                    self.empty(at, Refusal { kind: detail.kind(), message: detail.message });
                }
            }
            Verdict::Empty => self.empty(at, Refusal { kind: detail.kind(), message: detail.message }),
            Verdict::Refused => {
                let answered = Refusal { kind: detail.kind(), message: detail.message };
                let refusal = self.unacked[at].refusal.clone().unwrap_or(answered);
                self.settle_at(at, Settled::Refused(refusal));
            }
            Verdict::Unknown => {
                let what = format!("the outcome of the push is unknown: {}", detail.message);
                self.settle_at(at, Settled::Expired(what));
            }
            Verdict::SessionExpired => {
                if let Some(session) = self.session {
                    self.context.sessions.expired(session);
                }
                let refusal = Refusal { kind: detail.kind(), message: detail.message };
                let message = &self.unacked[at];
                // The one copy of the oldest was not taken, so nothing was that came after it.
                if at == 0 && message.attempts == 1 && !message.is_moved && !emptied {
                    self.expired = Some(refusal);
                    self.epoch += 1;
                    // Their numbers will be those of others.
                    self.attempts = FuturesUnordered::new();
                    self.resend_at = Some(Instant::now());
                    return;
                }
                self.expire_session(at, refusal);
            }
            Verdict::SessionLost => {
                let what = format!(
                    "group {} expects sequence number {}, which is older than every unacknowledged push of \
                     this session",
                    self.group, detail.expected_seq
                );
                self.end_session(&what);
            }
        }
    }

    /// A refused message's number is used up by an empty body; what was sent behind it is sent again.
    fn empty(&mut self, at: usize, refusal: Refusal) {
        let Some(session) = self.session else { return };
        let message = &mut self.unacked[at];
        message.body = PushBodyBuilder::new(0).finish(session, message.seq, 0);
        message.refusal = Some(refusal);
        message.failures = 0;
        self.epoch += 1;
        // At once, unless a server asked for a pause.
        self.resend_at.get_or_insert_with(Instant::now);
    }

    fn settle_at(&mut self, at: usize, settled: Settled) {
        if let Some(message) = self.unacked.remove(at) {
            self.settle(message, settled);
        }
    }

    fn settle(&mut self, message: Message, settled: Settled) {
        match message.waiter {
            // Whoever waited may have gone away.
            Some((_, done)) => drop(done.send(settled)),
            None => {
                if let Some(session) = self.session {
                    self.settled.insert((session, message.seq), settled);
                }
            }
        }
    }

    /// Everything unacknowledged is sent again after a pause.
    fn again(&mut self, detail: &ErrorDetail, address: &str) {
        self.context.stats.retried();
        self.epoch += 1;
        // A full queue, a gap and a damaged message are no reasons to look for another leader.
        if self.context.routing.hear_of_recovery(detail) {
            self.refresh = true;
        } else if !matches!(detail.kind().action(), Action::BackOff | Action::Resend | Action::ResendDamaged)
        {
            self.context.routing.hint(self.group, address, Some(&detail.leader_address));
            failover::suspect(&detail.leader_address, address).clone_into(&mut self.suspect);
            self.refresh |= detail.leader_address.is_empty();
        }
        self.resend_at = Some(Instant::now() + self.backoff.pause_after(detail));
    }

    /// The session has ended, and so has what was sent under it. Of the message at `at` the one copy that was sent was not taken.
    fn expire_session(&mut self, at: usize, refusal: Refusal) {
        let cause = refusal.message.clone();
        if let Some(message) = self.unacked.get_mut(at) {
            message.refusal.get_or_insert(refusal);
        }
        self.end_session(&cause);
    }

    /// Takes everything unacknowledged, of which nothing was applied, over into a new session. `false`: there is none to be had, or
    /// somebody has stopped waiting, who holds a token of the old one.
    async fn move_on(&mut self) -> bool {
        let is_waited_for = self.unacked.iter().all(|message| message.waiter.is_some());
        let Some(deadline) = self.next_deadline().filter(|_| is_waited_for) else { return false };
        let Ok(session) = self.open_session(deadline).await else { return false };
        tracing::info!(group = self.group, session, "the push session ended; continuing with a new one");
        self.session = Some(session);
        self.next_seq = 1;
        for message in &mut self.unacked {
            message.seq = self.next_seq;
            self.next_seq += 1;
            message.body = under_session(&message.body, session, message.seq);
            (message.attempts, message.turned_away) = (0, 0);
            (message.failures, message.is_moved) = (0, true);
        }
        true
    }

    async fn resend(&mut self, is_replaced: bool) {
        if is_replaced {
            self.backoff.reset();
        }
        self.suspect.clear();
        self.resend_at = None;
        if let Some(refusal) = self.expired.take()
            && !self.move_on().await
        {
            return self.expire_session(0, refusal);
        }
        if std::mem::take(&mut self.refresh) {
            // Nobody answering is found out by sending. Whose deadline comes first is told in time that it is over.
            let until = Instant::now() + self.context.options.attempt_timeout;
            let until = self.next_deadline().map_or(until, |deadline| deadline.min(until));
            let _ = self.context.routing.refresh(until).await;
            if self.context.routing.is_gone(self.group) {
                // After a split, `run` hands over.
                if !self.context.routing.splits.contains(self.group) {
                    self.end_with_group();
                }
                return;
            }
        }
        for at in 0..self.unacked.len() {
            self.send(at).await;
            if self.resend_at.is_some() {
                return;
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let unacked = self.unacked.iter().filter_map(|m| m.waiter.as_ref().map(|(deadline, _)| *deadline));
        unacked
            .chain(self.waiting.iter().map(|s| s.deadline))
            .min()
            .map(|first| first.max(self.patient_until))
    }

    /// Messages whose deadline is over: unsent ones are failed, sent ones parked.
    fn expire(&mut self) {
        self.context.channels.pushes.fail();
        let now = Instant::now();
        let (over, waiting): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.waiting).into_iter().partition(|s| s.deadline <= now);
        self.waiting = waiting.into();
        for submission in over {
            submission.return_unsent("it waited for earlier pushes until its deadline");
        }
        let session = self.session.unwrap_or(0);
        for message in &mut self.unacked {
            let Some((deadline, done)) = message.waiter.take() else { continue };
            if deadline > now {
                message.waiter = Some((deadline, done));
                continue;
            }
            let parked = ParkedPush {
                session,
                seq: message.seq,
                control: Some(self.control_sender.clone()),
                cause: message.last.clone(),
            };
            message.permit = None;
            // With nobody to take it, the token is dropped here and gives the message up.
            drop(done.send(Settled::Parked(parked)));
        }
    }

    fn obey(&mut self, control: Control) {
        match control {
            Control::Retry { session, seq, deadline, done } => {
                if let Some(settled) = self.settled.remove(&(session, seq)) {
                    let _ = done.send(settled);
                } else if let Some(message) =
                    self.unacked.iter_mut().find(|m| m.seq == seq && Some(session) == self.session)
                {
                    message.waiter = Some((deadline, done));
                } else {
                    let _ = done.send(Settled::Expired("the session of this push has ended".into()));
                }
            }
            Control::GiveUp { session, seq } => {
                if self.settled.remove(&(session, seq)).is_some() || Some(session) != self.session {
                    return;
                }
                if self.unacked.iter().any(|m| m.seq == seq && m.waiter.is_none()) {
                    self.end_session("an earlier push to this shard was abandoned without an answer");
                    // Its token is gone: nobody will ask.
                    self.settled.remove(&(session, seq));
                }
            }
        }
    }

    /// The session ends on this shard: what was sent stays unknown, what was not sent goes under a new session.
    fn end_session(&mut self, cause: &str) {
        tracing::warn!(group = self.group, cause, unacknowledged = self.unacked.len(), "a push session ends");
        for message in std::mem::take(&mut self.unacked) {
            let settled = match &message.refusal {
                Some(refusal) if !message.may_be_applied() => Settled::Refused(refusal.clone()),
                _ => Settled::Expired(format!("the outcome of the push is unknown: {cause}")),
            };
            self.settle(message, settled);
        }
        if let Some(session) = self.session.take() {
            self.context.sessions.release(session);
        }
        self.gave_up = true;
        self.expired = None;
        self.epoch += 1;
        self.resend_at = None;
        self.attempts = FuturesUnordered::new();
    }
}
