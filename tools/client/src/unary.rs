//! Single calls that any node may answer, or that one node must: nodes are asked in turn, whom they point to first, until one
//! answers or the deadline is over.
//!
//! Not here: what is asked (`admin`, `job`), streams (`node_channel`).

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::ErrorKind;
use parking_lot::Mutex;
use tonic::service::interceptor::InterceptedService;
use tonic::{Response, Status};

use crate::Error;
use crate::asked::{AskUnder, Asked};
use crate::backoff::Backoff;
use crate::error::detail_of;
use crate::nonce::nonce;
use crate::routing_cache::{META_GROUP, RoutingCache, failover};

/// Who was asked in vain, and what was heard last.
#[derive(Debug)]
struct Tried {
    since: Instant,
    addresses: Vec<String>,
    last: String,
    /// Identifies the call.
    call: u64,
    /// Attempts that may still arrive.
    abandoned: u32,
}

impl Default for Tried {
    fn default() -> Self {
        let (call, last) = (u128::from_le_bytes(nonce()) as u64, "nothing was tried".into());
        Tried { since: Instant::now(), addresses: Vec::new(), last, call, abandoned: 0 }
    }
}

impl Tried {
    fn unavailable(self, operation: &str) -> Error {
        let Tried { since, addresses: tried, last, .. } = self;
        Error::Unavailable { operation: operation.into(), tried, last, elapsed: since.elapsed() }
    }
}

/// Why nobody answered in a turn.
#[derive(Debug)]
enum Failed {
    ForGood(Error),
    /// The longest pause that a node asked for.
    InPassing {
        asked_ms: u32,
    },
}

/// Asks nodes in turn; cheap to clone. Clones share what they know of who answers.
#[derive(Debug, Clone)]
pub(crate) struct Asker {
    routing: Arc<RoutingCache>,
    /// Who answered last.
    answered: Arc<Mutex<Option<String>>>,
    follows_leader: bool,
}

impl Asker {
    pub(crate) fn new(routing: Arc<RoutingCache>) -> Self {
        Asker { routing, answered: Arc::default(), follows_leader: false }
    }

    /// For idempotent calls to the meta leader. They are abandoned as soon as another node takes over.
    pub(crate) fn of_meta_leader(routing: Arc<RoutingCache>) -> Self {
        Asker { follows_leader: true, ..Self::new(routing) }
    }

    /// Asks until a node answers, or the deadline is over; each node for `patience` at the most.
    ///
    /// # Errors
    /// What a node refused for good, or [`Error::Unavailable`] with the last reason.
    pub(crate) async fn ask<T, F>(
        &self,
        operation: &str,
        deadline: Instant,
        patience: Duration,
        ask: impl Fn(Asked) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (mut backoff, mut tried) = (Backoff::default(), Tried::default());
        loop {
            let asked_ms = match self.ask_in_turn(deadline, patience, &ask, &mut tried).await {
                Ok(reply) => return Ok(reply),
                Err(Failed::ForGood(error)) => return Err(error),
                Err(Failed::InPassing { asked_ms }) => asked_ms,
            };
            let pause = backoff.pause(asked_ms);
            if Instant::now() + pause >= deadline {
                return Err(tried.unavailable(operation));
            }
            let suspect = self.answered.lock().clone().unwrap_or_default();
            if failover::pause(&self.routing, (META_GROUP, &suspect), pause).await {
                *self.answered.lock() = self.routing.leader(META_GROUP);
                backoff.reset();
            }
        }
    }

    /// Asks each node once, and whom they point to; each for `patience` at the most.
    ///
    /// # Errors
    /// As [`Asker::ask`].
    pub(crate) async fn ask_once<T, F>(
        &self,
        operation: &str,
        deadline: Instant,
        patience: Duration,
        ask: impl Fn(Asked) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut tried = Tried::default();
        self.ask_in_turn(deadline, patience, &ask, &mut tried).await.map_err(|failed| match failed {
            Failed::ForGood(error) => error,
            Failed::InPassing { .. } => tried.unavailable(operation),
        })
    }

    async fn ask_in_turn<T, F>(
        &self,
        deadline: Instant,
        patience: Duration,
        ask: &impl Fn(Asked) -> F,
        tried: &mut Tried,
    ) -> Result<T, Failed>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut asked_ms = 0;
        let mut turn: Vec<String> = self.answered.lock().clone().into_iter().collect();
        turn.extend(self.routing.addresses());
        let mut pointed = 0;
        let mut at = 0;
        while let Some(address) = turn.get(at).cloned() {
            // Once a turn: it may have asked for a pause.
            let was_asked = turn[..at].contains(&address);
            at += 1;
            if was_asked {
                continue;
            }
            let left = deadline.saturating_duration_since(Instant::now()).min(patience);
            if left.is_zero() {
                break;
            }
            if !tried.addresses.contains(&address) {
                tried.addresses.push(address.clone());
            }
            let detail = match self.routing.unary_channel(&address) {
                Err(detail) => detail,
                Ok(channel) => {
                    let attempt = Some((tried.call, tried.abandoned));
                    let under = AskUnder { epoch: self.routing.recovery_epoch(), attempt };
                    let asked = Box::pin(ask(InterceptedService::new(channel, under)));
                    let reply = if self.follows_leader {
                        failover::unless_replaced(&self.routing, (META_GROUP, &address), left, asked).await
                    } else {
                        tokio::time::timeout(left, asked).await.ok()
                    };
                    match reply {
                        Some(Ok(reply)) => {
                            *self.answered.lock() = Some(address);
                            return Ok(reply.into_inner());
                        }
                        Some(Err(status)) => detail_of(&status),
                        None => crate::node_channel::passing("no answer in time".into()),
                    }
                }
            };
            tried.abandoned += u32::from(detail.kind() != ErrorKind::NotLeader);
            match detail.kind() {
                ErrorKind::SessionExpired => {
                    return Err(Failed::ForGood(Error::SessionExpired(detail.message)));
                }
                kind if !kind.action().retries() => {
                    return Err(Failed::ForGood(Error::refused(kind, detail.message)));
                }
                // Once or twice a turn: nodes that point at each other are not followed for ever.
                ErrorKind::NotLeader if !detail.leader_address.is_empty() && pointed < 2 => {
                    pointed += 1;
                    turn.insert(at, detail.leader_address.clone());
                }
                _ => {}
            }
            // Whoever is asked after it may have nothing to say: the longest pause counts.
            asked_ms = asked_ms.max(detail.retry_after_ms);
            tried.last = format!("{address}: {}", detail.message);
        }
        Err(Failed::InPassing { asked_ms })
    }
}
