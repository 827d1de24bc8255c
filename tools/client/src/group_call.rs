//! One question to a shard's leader, asked until it is answered or the deadline is over: whoever leads meanwhile.
//!
//! For what may be asked twice: pulls, and parts of steps, which have names of their own. (Pushes go through `push_lane`.)

use std::time::{Duration, Instant};

use evershard_proto::failure::Action;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{ErrorDetail, ErrorKind};

use crate::Error;
use crate::backoff::Backoff;
use crate::context::Inner;
use crate::node_channel::passing;
use crate::routing_cache::failover;

/// Who is asked.
#[derive(Debug, Clone)]
pub(crate) enum To {
    /// The group's leader, whoever that is.
    Leader,
    /// This node.
    Address(String),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct GroupCall {
    /// For people: "pull from".
    pub(crate) operation: &'static str,
    pub(crate) group: u64,
    pub(crate) to: To,
    pub(crate) deadline: Instant,
}

impl GroupCall {
    /// Asks; `take` makes an answer of a reply, or says what is wrong with it.
    ///
    /// # Errors
    /// [`Error::Refused`]: no other try would be answered otherwise, or the group is no more ([`Error::is_gone`]);
    /// [`Error::Unavailable`] when the deadline is over; [`Error::Closed`].
    pub(crate) async fn ask<T>(
        &self,
        inner: &Inner,
        request: Request,
        take: impl Fn(Reply) -> Result<T, String>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let (group, mut deadline) = (self.group, self.deadline);
        let mut backoff = Backoff::default();
        let mut tried: Vec<String> = Vec::new();
        let mut last = String::new();
        loop {
            if inner.routing.splits.contains(group) {
                return Err(Error::gone(group));
            }
            let address = match &self.to {
                To::Address(address) => address.clone(),
                To::Leader => inner.routing.leader(group).unwrap_or_default(),
            };
            let detail = if address.is_empty() {
                passing(format!("no replica of group {group} is known"))
            } else {
                if !tried.contains(&address) {
                    tried.push(address.clone());
                }
                let left =
                    deadline.saturating_duration_since(Instant::now()).min(inner.options.attempt_timeout);
                let (reply, queued) = self.exchange(inner, &address, request.clone(), left).await;
                // Only once, so that the call ends.
                if last.is_empty() {
                    deadline += queued;
                }
                let taken =
                    reply.and_then(|reply| take(reply).map_err(|what| passing(format!("{address}: {what}"))));
                match taken {
                    Ok(taken) => return Ok(taken),
                    Err(detail) => detail,
                }
            };
            let action = detail.kind().action();
            if !action.retries() && action != Action::ResendDamaged {
                return Err(Error::refused(detail.kind(), detail.message));
            }
            if inner.routing.is_gone(group) {
                return Err(Error::gone(group));
            }
            if inner.stop.is_cancelled() {
                // No connection is made any more.
                return Err(Error::Closed);
            }
            inner.stats.retried();
            // A full queue is no reason to look for another leader.
            if !inner.routing.hear_of_recovery(&detail) && action != Action::BackOff {
                inner.routing.hint(group, &address, Some(&detail.leader_address));
            }
            let pause = backoff.pause_after(&detail);
            // A try that the deadline cut short says nothing: what was said before does.
            if last.is_empty() || Instant::now() < deadline {
                last = detail.message;
            }
            if Instant::now() + pause >= deadline {
                return Err(Error::Unavailable {
                    operation: format!("{} group {group}", self.operation),
                    tried,
                    last: inner.routing.explain(group, last),
                    elapsed: started.elapsed(),
                });
            }
            if action == Action::BackOff || matches!(self.to, To::Address(_)) {
                tokio::time::sleep(pause).await;
            } else if failover::pause(
                &inner.routing,
                (group, failover::suspect(&detail.leader_address, &address)),
                pause,
            )
            .await
            {
                backoff.reset();
                continue;
            }
            if action != Action::BackOff && detail.leader_address.is_empty() {
                // Whoever answers knows more than we do; nobody answering is known at the next try.
                if let Err(error) = Box::pin(inner.routing.refresh(deadline)).await
                    && error.kind() == ErrorKind::WrongCluster
                {
                    return Err(Error::refused(error.kind(), error.message));
                }
            }
        }
    }

    /// One try at one node.
    pub(crate) async fn attempt(
        &self,
        inner: &Inner,
        address: &str,
        request: Request,
        within: Duration,
    ) -> Result<Reply, ErrorDetail> {
        let left = self.deadline.saturating_duration_since(Instant::now()).min(within);
        self.exchange(inner, address, request, left).await.0
    }

    /// Also returns how long the request was queued behind others.
    async fn exchange(
        &self,
        inner: &Inner,
        address: &str,
        request: Request,
        left: Duration,
    ) -> (Result<Reply, ErrorDetail>, Duration) {
        let exchanged = async {
            let pending = inner.channels.send(address, request).await;
            pending.await.unwrap_or_else(|_| Err(passing(format!("{address}: the connection broke"))))
        };
        let (reply, queued) =
            failover::unless_silent(&inner.routing, (self.group, address), left, std::pin::pin!(exchanged))
                .await;
        let reply = match reply {
            // A request for this group alone fails with it.
            Some(Ok(Reply::PullMany(mut many))) if many.shards.len() == 1 => {
                many.shards[0].error.take().map_or(Ok(Reply::PullMany(many)), Err)
            }
            Some(reply) => reply,
            None => Err(passing(format!("{address}: no answer within {left:.1?}"))),
        };
        (reply, queued)
    }
}
