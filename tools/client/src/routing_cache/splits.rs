//! Which groups took over the keys of a group that was split.
//!
//! A split is recorded before the table that shows it is published. Successors may have been split in turn.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::v1::cluster_service_client::ClusterServiceClient;
use evershard_proto::v1::{GetSplitOutcomeRequest, SessionOutcome};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::service::interceptor::InterceptedService;

use super::{RoutingCache, RoutingTable};
use crate::asked::AskUnder;
use crate::backoff::Backoff;

const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Groups and their keys, in key order.
pub(crate) type Successors = Arc<[(u64, RangeInclusive<u64>)]>;

/// The splits of groups that this client knew.
#[derive(Debug, Default)]
pub(crate) struct Splits(watch::Sender<HashMap<u64, Successors>>);

impl Splits {
    /// Records what was split between two tables.
    pub(super) fn record(&self, old: &RoutingTable, new: &RoutingTable) {
        let is_recovered = old.routing.recovery_epoch != new.routing.recovery_epoch;
        if !is_recovered && old.routing.split_groups == new.routing.split_groups {
            return;
        }
        self.0.send_modify(|splits| {
            for (group, keys) in old.ranges().filter(|(group, _)| new.routing.split_groups.contains(group)) {
                let successors: Successors =
                    new.ranges().filter(|(_, own)| keys.contains(own.start())).collect();
                if successors.first().is_some_and(|(_, own)| own.start() == keys.start()) {
                    splits.insert(group, successors);
                }
            }
            // An unsafe recovery can undo a split.
            new.shards.iter().for_each(|shard| drop(splits.remove(&shard.group)));
        });
    }

    pub(crate) fn successors(&self, group: u64) -> Option<Successors> {
        self.0.borrow().get(&group).cloned()
    }

    pub(crate) fn contains(&self, group: u64) -> bool {
        self.0.borrow().contains_key(&group)
    }

    /// Resolves once `group` is known to be split.
    pub(crate) async fn wait_for(&self, group: u64) -> Successors {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(successors) = self.successors(group) {
                return successors;
            }
            // Cannot fail: `self` is the sender.
            let _ = changes.changed().await;
        }
    }
}

impl RoutingCache {
    /// Asks all nodes what a split group applied of a session, until one answers. `None` if that is no longer known.
    pub(crate) async fn split_outcome(&self, group: u64, session: u64) -> Option<SessionOutcome> {
        let ask = |address: String| async move {
            let channel = self.channels.unary(&address).ok()?;
            let mut client = ClusterServiceClient::new(InterceptedService::new(
                channel,
                AskUnder::epoch(self.recovery_epoch()),
            ));
            let asked = client.get_split_outcome(GetSplitOutcomeRequest { group, session });
            timeout(ASK_TIMEOUT, asked).await.ok()?.ok()
        };
        let mut backoff = Backoff::default();
        loop {
            // A restore erases the record of the split.
            let table = self.known().filter(|table| table.routing.split_groups.contains(&group))?;
            let addresses: Vec<String> =
                table.routing.nodes.iter().map(|node| node.address.clone()).collect();
            let mut asked: FuturesUnordered<_> = addresses.into_iter().map(ask).collect();
            while let Some(reply) = asked.next().await {
                if let Some(reply) = reply {
                    return reply.into_inner().outcome;
                }
            }
            sleep(backoff.pause(0)).await;
        }
    }
}
