//! Asks the other nodes whether one node is down, so that calls to it end early.

use std::sync::Arc;
use std::time::Duration;

use evershard::services::Services;
use evershard_proto::v1::AwaitFailoverRequest;
use evershard_security::{Channel, Detector, Report};
use tokio::time::{sleep, timeout};

/// A node that has nothing to report answers after 700 ms.
const ANSWER_WITHIN: Duration = Duration::from_millis(1500);
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub(crate) struct Witnesses {
    pub(crate) node: u64,
    /// Channels to all nodes, with their ids.
    pub(crate) all: Arc<[(u64, Channel)]>,
}

impl Detector for Witnesses {
    fn reports_down(&self) -> Report {
        let Witnesses { node, all } = self.clone();
        Box::pin(async move {
            let others = Vec::from_iter(all.iter().filter(|(id, _)| *id != node));
            for (_, witness) in others.into_iter().cycle() {
                let mut cluster = Services(witness.clone()).cluster();
                let reply =
                    timeout(ANSWER_WITHIN, cluster.await_failover(AwaitFailoverRequest { node })).await;
                if matches!(reply, Ok(Ok(reply)) if reply.get_ref().routing.is_some()) {
                    return;
                }
                sleep(PAUSE).await;
            }
            // A node that is alone has no witness.
            std::future::pending().await
        })
    }
}
