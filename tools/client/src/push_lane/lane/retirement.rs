//! What a lane does when its group is replaced by a split or a restore.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use evershard_proto::limits::PUSHES_IN_FLIGHT_MAX;
use evershard_proto::v1::{ErrorKind, SessionOutcome};

use super::Lane;
use crate::Refusal;
use crate::push_lane::forward::{Forwarded, cut};
use crate::push_lane::message::{Message, Settled};
use crate::routing_cache::Successors;

/// What became of a message at a group that was split. `None` if it must be forwarded.
fn fate(group: u64, message: &Message, outcome: Option<&SessionOutcome>) -> Option<Settled> {
    let unknown = || {
        let cause = format!("group {group} was split, and its result is no longer kept");
        Settled::Expired(format!("the outcome of the push is unknown: {cause}"))
    };
    let not_applied = message.refusal.clone().map(Settled::Refused);
    let is_kept = |known: &&SessionOutcome| known.last < message.seq + PUSHES_IN_FLIGHT_MAX as u64;
    let Some(outcome) = outcome.filter(is_kept) else {
        return if message.may_be_applied() { Some(unknown()) } else { not_applied };
    };
    if message.seq > outcome.last {
        return not_applied;
    }
    match outcome.refused.iter().find(|refused| refused.seq == message.seq).map(|refused| refused.kind()) {
        Some(ErrorKind::Forgotten) => Some(unknown()),
        Some(ErrorKind::Withdrawn) => not_applied.or_else(|| Some(unknown())),
        Some(kind) => not_applied.or_else(|| {
            let message = format!("group {group} refused the push before its split: {}", kind.as_str_name());
            Some(Settled::Refused(Refusal { kind, message }))
        }),
        // Only the empty body can have used up the number.
        None if not_applied.is_some() && !message.may_be_applied() => not_applied,
        None => Some(Settled::Applied),
    }
}

impl Lane {
    /// Settles what the split group applied or refused, and starts its successors' lanes with the rest, in order.
    pub(super) async fn hand_over(mut self, successors: Successors) {
        self.attempts.clear();
        let outcome = self.outcome().await;
        let mut forwarded = Forwarded::new();
        for mut message in std::mem::take(&mut self.unacked) {
            let settled = fate(self.group, &message, outcome.as_ref()).unwrap_or_else(|| {
                // A parked message keeps its place in the order, and needs a new deadline for that.
                let renewed = || Instant::now() + self.context.options.deadline;
                let deadline = message.waiter.as_ref().map_or_else(renewed, |(deadline, _)| *deadline);
                cut(&message.body, &successors, deadline, message.permit.take(), &mut forwarded)
            });
            if matches!(settled, Settled::Applied) {
                self.context.stats.acked(message.rows);
            }
            self.settle(message, settled);
        }
        for submission in std::mem::take(&mut self.waiting) {
            submission.forward(&successors, &mut forwarded);
        }
        self.context.replace_lane(self.group, &mut self.submissions, &successors, forwarded);
        // The shared session stays open for the successors.
        if let Some(session) = self.session.take().filter(|_| self.gave_up) {
            self.context.sessions.release(session);
        }
        // Tokens of parked messages still ask here.
        while !self.settled.is_empty()
            && let Some(control) = self.control.recv().await
        {
            self.obey(control);
        }
    }

    /// Fetches the session's outcome, and keeps deadlines and tokens working meanwhile.
    async fn outcome(&mut self) -> Option<SessionOutcome> {
        let session = self.session?;
        if self.expired.is_some() {
            // Nothing unacknowledged was applied.
            return Some(SessionOutcome::default());
        }
        let routing = Arc::clone(&self.context.routing);
        let mut asked = std::pin::pin!(routing.split_outcome(self.group, session));
        while !self.unacked.is_empty() {
            let deadline = self.next_deadline();
            tokio::select! {
                biased;
                outcome = &mut asked => return outcome,
                Some(control) = self.control.recv() => self.obey(control),
                Some(submission) = self.submissions.recv() => self.waiting.push_back(submission),
                Some(()) = async { tokio::time::sleep_until(deadline?.into()).await; Some(()) } => self.expire(),
            }
        }
        None
    }

    /// The group is no more, and all sessions with it.
    pub(super) fn end_with_group(&mut self) {
        let group = self.group;
        let what =
            format!("a checkpoint was restored: group {group} no longer exists, and all sessions ended");
        let message = format!("{what}; the refused updates are not in the cluster");
        let refusal = Refusal { kind: ErrorKind::SessionExpired, message };
        // The others may be in the checkpoint, and so in the restored rows: pushed again, they would count twice.
        let (unknown, refused): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.unacked).into_iter().partition(Message::may_be_applied);
        self.unacked = unknown;
        for message in refused {
            let own = message.refusal.clone();
            self.settle(message, Settled::Refused(own.unwrap_or_else(|| refusal.clone())));
        }
        for submission in std::mem::take(&mut self.waiting) {
            // Whoever waited may have gone away.
            let _ = submission.done.send(Settled::Refused(refusal.clone()));
        }
        if let Some(session) = self.session {
            self.context.sessions.expired(session);
        }
        self.end_session(&what);
    }
}
