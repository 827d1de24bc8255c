//! Asking the nodes what they know of the shards.
//!
//! Invariants:
//! - one round of questions is under way at a time, and nobody waits for it beyond his own deadline;
//! - a node that does not answer delays a round by [`HEAD_START`], and not by the time that it is given.
//!
//! Not here: whether an answer is believed (`routing_cache`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::{ErrorDetail, ErrorKind, GetRoutingRequest, Routing};
use evershard_security::DENIED;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;

use super::{RoutingCache, RoutingTable};
use crate::Error;
use crate::backoff::Backoff;
use crate::error::detail_of;
use crate::node_channel::passing;

/// One node may take this long to say what it knows.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that has not answered by then is not waited for any longer before the next one is asked too.
const HEAD_START: Duration = Duration::from_millis(50);

const REFRESH_EVERY: Duration = Duration::from_secs(20);
const REFRESH_RETRY: Duration = Duration::from_secs(2);

type Refreshed = Result<Arc<RoutingTable>, ErrorDetail>;

/// The outcome of a round of questions, for all who wait for it.
pub(super) type Round = Shared<BoxFuture<'static, Refreshed>>;

/// Whether a node rejected the credentials or the namespace.
fn is_refusal(error: &ErrorDetail) -> bool {
    error.message.starts_with(DENIED) || error.kind() == ErrorKind::Invalid
}

impl RoutingCache {
    /// Refreshes now and then, so that an idle client knows the new nodes before the last of the old ones goes.
    pub(crate) fn keep_fresh(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                tokio::time::sleep(REFRESH_EVERY).await;
                while self.refresh(Instant::now() + REFRESH_EVERY).await.is_err() {
                    tokio::time::sleep(REFRESH_RETRY).await;
                }
            }
        })
    }

    /// Asks until some node answers.
    pub(crate) fn refresh_until(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>> {
        Box::pin(async move {
            let started = Instant::now();
            let mut backoff = Backoff::default();
            loop {
                let last = match self.refresh(deadline).await {
                    Ok(table) => return Ok(table),
                    Err(error) => error,
                };
                if last.kind() == ErrorKind::WrongCluster {
                    return Err(Error::refused(ErrorKind::WrongCluster, last.message));
                }
                if is_refusal(&last) && self.known().is_none() {
                    return Err(Error::invalid(last.message));
                }
                let pause = backoff.pause(last.retry_after_ms);
                if Instant::now() + pause >= deadline {
                    return Err(Error::Unavailable {
                        operation: "ask for the routing table".into(),
                        tried: self.addresses(),
                        last: last.message,
                        elapsed: started.elapsed(),
                    });
                }
                tokio::time::sleep(pause).await;
            }
        })
    }

    /// A table that a node told in a round of questions that ended after this was called, or why none did until `deadline`.
    pub(crate) async fn refresh(self: &Arc<Self>, deadline: Instant) -> Refreshed {
        let round = self.join_round();
        tokio::time::timeout_at(deadline.into(), round)
            .await
            .unwrap_or_else(|_| Err(passing("no node returned the routing table in time".into())))
    }

    /// The round that is under way, or a new one.
    fn join_round(self: &Arc<Self>) -> Round {
        let mut under_way = self.round.lock();
        if let Some(round) = under_way.as_ref().filter(|round| round.peek().is_none()) {
            return round.clone();
        }
        let (told, outcome) = oneshot::channel();
        let cache = Arc::clone(self);
        // A task of its own: it goes on when the one who began it gives up.
        self.channels.spawn(async move {
            // Everybody may have stopped waiting.
            let _ = told.send(cache.ask_around().await);
        });
        let round = outcome.map(|told| told.unwrap_or_else(|_| Err(passing("the client is closed".into()))));
        let round = round.boxed().shared();
        *under_way = Some(round.clone());
        round
    }

    /// Asks the nodes, once each, the doubted ones last: the next one when one has failed, or has had its head start. The
    /// first table that is believed ends it.
    async fn ask_around(&self) -> Refreshed {
        let mut last: Option<ErrorDetail> = None;
        let mut addresses = self.addresses_by_trust().into_iter();
        let mut asked = FuturesUnordered::new();
        let mut ask_next = true;
        loop {
            if std::mem::take(&mut ask_next)
                && let Some(address) = addresses.next()
            {
                asked.push(async move {
                    self.ask(&address).await.and_then(|routing| self.adopt(routing, &address))
                });
            }
            let may_ask = addresses.len() > 0;
            let answer = tokio::select! {
                answer = asked.next() => answer,
                () = tokio::time::sleep(HEAD_START), if may_ask => {
                    ask_next = true;
                    continue;
                }
            };
            match answer {
                Some(Ok(table)) => return Ok(table),
                Some(Err(error)) => {
                    ask_next = true;
                    // Nodes of another cluster are the reason only when there are no others: ours may be down for a moment.
                    // Rejected credentials say more than a node that is down.
                    let rank =
                        |error: &ErrorDetail| (is_refusal(error), error.kind() != ErrorKind::WrongCluster);
                    if last.as_ref().is_none_or(|last| rank(last) <= rank(&error)) {
                        last = Some(error);
                    }
                }
                None if may_ask => ask_next = true,
                None => return Err(last.unwrap_or_else(|| passing("no address".into()))),
            }
        }
    }

    /// Asks all nodes at once, and answers the table of the first that knows what is looked for; `None` when none does.
    pub(crate) async fn of_who_knows(&self, knows: impl Fn(&Routing) -> bool) -> Option<Arc<RoutingTable>> {
        let ask = |address: String| async move {
            self.ask(&address).await.and_then(|routing| self.adopt(routing, &address))
        };
        let mut asked: FuturesUnordered<_> = self.addresses().into_iter().map(ask).collect();
        while let Some(answer) = asked.next().await {
            if let Ok(table) = answer
                && knows(&table.routing)
            {
                return Some(table);
            }
        }
        None
    }

    /// Whom to ask, the doubted ones last.
    pub(super) fn addresses_by_trust(&self) -> Vec<String> {
        let mut addresses = self.addresses();
        self.leaders.doubted_last(&mut addresses);
        addresses
    }

    async fn ask(&self, address: &str) -> Result<Routing, ErrorDetail> {
        let mut client = crate::asked::admin_under(self.channels.unary(address)?, self.recovery_epoch());
        match tokio::time::timeout(ASK_TIMEOUT, client.get_routing(GetRoutingRequest::default())).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => {
                let mut detail = detail_of(&status);
                detail.message = match detail.message.strip_prefix(DENIED) {
                    Some(reason) => format!("{DENIED}{address}: {reason}"),
                    None => format!("{address}: {}", detail.message),
                };
                Err(detail)
            }
            Err(_) => Err(passing(format!("{address}: no answer within {ASK_TIMEOUT:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing_cache::tests::cache_of;

    /// A node that takes connections and never says a word.
    fn hung() -> (std::net::TcpListener, String) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        (listener, address)
    }

    #[tokio::test]
    async fn nobody_waits_for_hung_nodes_beyond_his_deadline_or_behind_others() {
        const PATIENCE: Duration = Duration::from_secs(10);
        let nodes = [hung(), hung()];
        let seeds = nodes.iter().map(|(_, address)| address.clone()).collect();
        let cache = Arc::new(cache_of(seeds));
        let lanes = (0..24).map(|_| cache.refresh(Instant::now() + Duration::from_millis(100)));
        let asked = tokio::time::timeout(PATIENCE, futures_util::future::join_all(lanes)).await;
        let asked = asked.expect("one after the other they would wait for 48 s");
        assert!(asked.iter().all(Result::is_err), "{asked:?}");
        // A patient one is under way, and an impatient one does not wait for what it waits for.
        let mut patient = std::pin::pin!(cache.refresh(Instant::now() + PATIENCE));
        let impatient = cache.refresh(Instant::now() + ASK_TIMEOUT / 20);
        tokio::select! {
            biased;
            told = &mut patient => panic!("the round ended first: {told:?}"),
            told = impatient => assert!(told.is_err(), "{told:?}"),
        }
    }
}
