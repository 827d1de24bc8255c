//! Sends the gateway's calls to the leaders of their groups.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_meta::handover;
use evershard_meta::state::{META_GROUP, find_group, group_name};
use evershard_model::TableSchema;
use evershard_node::error::RequestError;
use evershard_node::group::{call_leader, expect_short_name};
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::MetaView;
use evershard_node::routing::routing_table;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, GetRoutingRequest, Routing, ShardDescription};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::access::in_scope;

/// Long enough for a failover.
const RETRY_FOR: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(25);

type Found = (TableSchema, Vec<ShardDescription>);

#[derive(new)]
pub(crate) struct Router {
    view: Arc<MetaView>,
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
    /// By group, the address that answered last.
    #[new(default)]
    leaders: Mutex<HashMap<u64, String>>,
}

impl Router {
    /// Repeats an idempotent call, given an address, until the group's leader answers it.
    pub(crate) async fn call<T, F>(&self, group: u64, call: impl Fn(String) -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.view.require_cluster()?;
        let deadline = Instant::now() + RETRY_FOR;
        let (last, call) = (self.leaders.lock().get(&group).cloned(), &call);
        let mut guesses = last.into_iter().chain(self.view.addresses_of_group(group).into_iter().cycle());
        let attempt = |address: String| async move {
            let reply = call(address.clone()).await.map_err(|status| RequestError::from_status(&status))?;
            self.leaders.lock().insert(group, address);
            Ok(reply.into_inner())
        };
        let is_over = || self.is_split(group) || Instant::now() >= deadline;
        match call_leader(group, PAUSE, || guesses.next(), attempt, is_over).await {
            Err(error) if error.kind().is_transient() && self.is_split(group) => {
                let what = format!("group {group} was split: retry");
                Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
            }
            Err(error) if error.kind().is_transient() => Err(self.explain(group, error)),
            result => result,
        }
    }

    fn is_split(&self, group: u64) -> bool {
        self.view.meta_state().finished_splits.iter().any(|split| split.group == group)
    }

    /// The current shards in key order, if one of `shards` has been split.
    pub(super) fn after_split(&self, shards: &[ShardDescription]) -> Option<Vec<ShardDescription>> {
        let state = self.view.meta_state();
        state.finished_splits.iter().find(|split| shards.iter().any(|shard| shard.group == split.group))?;
        let mut shards = routing_table(&state, &HashMap::new(), |_| true).shards;
        shards.sort_by_key(|shard| shard.range_start);
        Some(shards)
    }

    /// Adds the shard and its nodes that are down to the last error of a call that timed out.
    fn explain(&self, group: u64, mut error: RequestError) -> RequestError {
        let state = self.view.meta_state();
        let Some(placement) = find_group(&state, group) else { return error };
        let nodes = placement.replicas.iter().map(|replica| replica.node);
        let down: Vec<_> =
            nodes.filter(|node| !self.liveness.hears_of(*node)).map(|node| format!("node {node}")).collect();
        if !down.is_empty() {
            let (name, down) = (group_name(placement), down.join(" and "));
            error.0.message +=
                &format!("; {name} is unavailable, with {down} down: restart or reconnect them");
        }
        error
    }

    /// A table's schema, and the shards in key order.
    pub(super) async fn table(&self, name: &str) -> Result<Found, RequestError> {
        expect_short_name(name)?;
        let state = self.view.meta_state();
        let known = find(routing_table(&state, &HashMap::new(), |_| true), name);
        match known.filter(|_| !handover::is_pending(&state, &Scope::of(name))) {
            Some(found) => Ok(found),
            // This node may not have heard of it yet.
            None => self.confirmed(name).await,
        }
    }

    /// The table that has taken the name of one that a shard no longer has, if any.
    pub(super) async fn successor(&self, former: &TableSchema) -> Result<Option<Found>, RequestError> {
        let found = self.confirmed(former.name()).await?;
        Ok((found.0.number() != former.number()).then_some(found))
    }

    async fn confirmed(&self, name: &str) -> Result<Found, RequestError> {
        let ask = |address: String| async move {
            let request = in_scope(&Scope::all(), GetRoutingRequest { confirmed: true });
            self.peers.admin(&address)?.get_routing(request).await
        };
        find(self.call(META_GROUP, ask).await?, name)
            .ok_or_else(|| RequestError::new(ErrorKind::UnknownTable, format!("there is no table {name:?}")))
    }
}

fn find(mut routing: Routing, name: &str) -> Option<Found> {
    let mut tables = routing.tables.iter();
    let table =
        tables.find(|table| table.definition.as_ref().is_some_and(|definition| definition.name == name))?;
    let schema = TableSchema::from_description(table).ok()?;
    routing.shards.sort_by_key(|shard| shard.range_start);
    Some((schema, routing.shards))
}
