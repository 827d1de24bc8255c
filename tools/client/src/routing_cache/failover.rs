//! Learns of a failover from the surviving nodes, so that no request waits for a dead leader until its timeout.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use evershard_proto::v1::AwaitFailoverRequest;
use evershard_proto::v1::cluster_service_client::ClusterServiceClient;
use evershard_security::{Detector, Report};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use rand::seq::IteratorRandom;
use tokio::time::{sleep, timeout};

use super::RoutingCache;

/// A reply that takes longer makes the client ask another node about the leader.
const SLOW: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
const PROBE_PAUSE: Duration = Duration::from_millis(50);

/// One `AwaitFailover` call, shared by all requests to the suspected node. True if that node is unreachable.
pub(super) type Probe = Shared<BoxFuture<'static, bool>>;

/// A node, as the other nodes see it.
#[derive(Debug, Clone)]
pub(super) struct Witnessed {
    pub(super) routing: Weak<RoutingCache>,
    pub(super) address: Arc<str>,
}

impl Detector for Witnessed {
    fn reports_down(&self) -> Report {
        let Witnessed { routing, address } = self.clone();
        Box::pin(async move {
            while let Some(asked) = routing.upgrade().map(|routing| probe(&routing, &address)) {
                if asked.await {
                    return;
                }
                sleep(PROBE_PAUSE).await;
            }
            // The client is closed, which ends its calls.
            std::future::pending().await
        })
    }
}

/// Waits for `reply` from `address`. Returns `None` after `within`, or once another node has taken over `group`.
pub(crate) async fn unless_replaced<T>(
    routing: &Arc<RoutingCache>,
    (group, address): (u64, &str),
    within: Duration,
    mut reply: impl Future<Output = T> + Unpin,
) -> Option<T> {
    if let Ok(reply) = timeout(SLOW.min(within), &mut reply).await {
        return Some(reply);
    }
    tokio::select! {
        biased;
        reply = reply => Some(reply),
        _ = pause(routing, (group, address), within.saturating_sub(SLOW)) => None,
    }
}

/// The same for a request on the node's stream. `within` starts again whenever the node answers a request that is ahead of this
/// one, or began with it. Also returns by how much that has prolonged the wait.
pub(crate) async fn unless_silent<T>(
    routing: &Arc<RoutingCache>,
    (group, address): (u64, &str),
    within: Duration,
    mut reply: impl Future<Output = T> + Unpin,
) -> (Option<T>, Duration) {
    let began = Instant::now();
    if let Ok(reply) = timeout(SLOW.min(within), &mut reply).await {
        return (Some(reply), Duration::ZERO);
    }
    let answers = routing.channels.answers(address);
    let horizon = answers.next_number();
    let prolonged =
        || answers.last_before(horizon).map_or(Duration::ZERO, |at| at.saturating_duration_since(began));
    let silence = async {
        let mut known = Duration::ZERO;
        while !pause(routing, (group, address), (known + within).saturating_sub(began.elapsed())).await {
            if prolonged() <= known {
                break;
            }
            known = prolonged();
        }
    };
    tokio::select! {
        biased;
        reply = reply => (Some(reply), prolonged()),
        () = silence => (None, prolonged()),
    }
}

/// Sleeps, but returns true as soon as `address` is unreachable and another node leads `group`.
pub(crate) async fn pause(
    routing: &Arc<RoutingCache>,
    (group, address): (u64, &str),
    time: Duration,
) -> bool {
    let replaced = async {
        while !(probe(routing, address).await
            && routing.leaders.of(group).is_some_and(|leader| leader != address))
        {
            sleep(PROBE_PAUSE).await;
        }
    };
    timeout(time, replaced.boxed()).await.is_ok()
}

/// The node to watch after an error from `asked`. Followers keep naming a dead leader until they elect another.
pub(crate) fn suspect<'a>(hint: &'a str, asked: &'a str) -> &'a str {
    if hint.is_empty() { asked } else { hint }
}

fn probe(routing: &Arc<RoutingCache>, suspect: &str) -> Probe {
    let mut probes = routing.probes.lock();
    let probe = probes.entry(suspect.to_owned()).or_insert_with(|| {
        let (told, outcome) = tokio::sync::oneshot::channel();
        let (cache, suspect) = (Arc::clone(routing), suspect.to_owned());
        routing.channels.spawn(async move {
            let is_unreachable = ask(&cache, &suspect).await.is_some();
            cache.probes.lock().remove(&suspect);
            let _ = told.send(is_unreachable);
        });
        outcome.map(Result::unwrap_or_default).boxed().shared()
    });
    probe.clone()
}

async fn ask(routing: &RoutingCache, suspect: &str) -> Option<()> {
    let table = routing.known()?;
    let nodes = &table.routing.nodes;
    let node = nodes.iter().find(|node| node.address == suspect)?.id;
    let others = nodes.iter().filter(|other| other.id != node);
    let witness = others
        .clone()
        .filter(|other| other.state != "down")
        .choose(&mut rand::rng())
        .or_else(|| others.choose(&mut rand::rng()))?;
    let mut client = ClusterServiceClient::new(routing.channels.unary(&witness.address).ok()?);
    let reply =
        timeout(PROBE_TIMEOUT, client.await_failover(AwaitFailoverRequest { node })).await.ok()?.ok()?;
    routing.adopt(reply.into_inner().routing?, &witness.address).ok().map(drop)
}
