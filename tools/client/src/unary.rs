//! Unary calls that any node may answer, over the client's channels.
//!
//! Not here: the retry policy (`retry`), what is asked (`admin`, `job`), streams (`node_channel`).

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::{ErrorDetail, ErrorKind};
use parking_lot::Mutex;
use tonic::service::interceptor::InterceptedService;
use tonic::{Response, Status};

use crate::Error;
use crate::asked::{AskUnder, Asked};
use crate::error::detail_of;
use crate::node_channel::passing;
use crate::retry::{Attempt, Retries, Round};
use crate::routing_cache::{META_GROUP, RoutingCache, failover};

pub(crate) fn unavailable(operation: &str, since: Instant, retries: &Retries) -> Error {
    let tried = retries.failures().iter().map(|(address, _)| address.clone()).collect();
    Error::Unavailable {
        operation: operation.into(),
        tried,
        last: retries.last().into(),
        elapsed: since.elapsed(),
    }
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
        let (since, mut retries) = (Instant::now(), Retries::until(deadline));
        loop {
            if let Some(reply) = self.round(&mut retries, patience, &ask).await? {
                return Ok(reply);
            }
            let pause = retries.pause().ok_or_else(|| unavailable(operation, since, &retries))?;
            let suspect = self.answered.lock().clone().unwrap_or_default();
            if failover::pause(&self.routing, (META_GROUP, &suspect), pause).await {
                *self.answered.lock() = self.routing.leader(META_GROUP);
                retries.hurry();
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
        let (since, mut retries) = (Instant::now(), Retries::until(deadline));
        let reply = self.round(&mut retries, patience, &ask).await?;
        reply.ok_or_else(|| unavailable(operation, since, &retries))
    }

    /// `None` if another round may succeed.
    async fn round<T, F>(
        &self,
        retries: &mut Retries,
        patience: Duration,
        ask: &impl Fn(Asked) -> F,
    ) -> Result<Option<T>, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut addresses: Vec<String> = self.answered.lock().clone().into_iter().collect();
        addresses.extend(self.routing.addresses());
        let attempt =
            |address, attempt, left: Duration| self.attempt(address, attempt, left.min(patience), ask);
        match retries.round(addresses, attempt).await {
            Round::Answered(reply, address) => {
                *self.answered.lock() = Some(address);
                Ok(Some(reply))
            }
            Round::Refused(detail, _) if detail.kind() == ErrorKind::SessionExpired => {
                Err(Error::SessionExpired(detail.message))
            }
            Round::Refused(detail, _) => Err(Error::refused(detail.kind(), detail.message)),
            Round::Failed => Ok(None),
        }
    }

    async fn attempt<T, F>(
        &self,
        address: String,
        attempt: Attempt,
        within: Duration,
        ask: &impl Fn(Asked) -> F,
    ) -> Result<T, ErrorDetail>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let under = AskUnder { epoch: self.routing.recovery_epoch(), attempt: Some(attempt) };
        let channel = self.routing.unary_channel(&address)?;
        let asked = Box::pin(ask(InterceptedService::new(channel, under)));
        let reply = if self.follows_leader {
            failover::unless_replaced(&self.routing, (META_GROUP, &address), within, asked).await
        } else {
            tokio::time::timeout(within, asked).await.ok()
        };
        let reply = reply.ok_or_else(|| passing("no answer in time".into()))?;
        reply.map(Response::into_inner).map_err(|status| detail_of(&status))
    }
}
