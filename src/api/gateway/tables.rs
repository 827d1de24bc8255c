//! Finds the tables and shards of the gateway's calls.

use std::collections::HashMap;
use std::sync::Arc;

use derive_new::new;
use evershard_control::router::Router;
use evershard_meta::handover;
use evershard_meta::state::META_GROUP;
use evershard_model::TableSchema;
use evershard_node::error::RequestError;
use evershard_node::group::expect_short_name;
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_node::routing::routing_table;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, GetRoutingRequest, Routing, ShardDescription};

use crate::access::in_scope;

type Found = (TableSchema, Vec<ShardDescription>);

#[derive(new)]
pub(super) struct Tables {
    view: Arc<MetaView>,
    peers: Arc<PeerClients>,
    router: Arc<Router>,
}

impl Tables {
    /// The current shards in key order, if one of `shards` has been split.
    pub(super) fn after_split(&self, shards: &[ShardDescription]) -> Option<Vec<ShardDescription>> {
        let state = self.view.meta_state();
        state.finished_splits.iter().find(|split| shards.iter().any(|shard| shard.group == split.group))?;
        let mut shards = routing_table(&state, &HashMap::new(), |_| true).shards;
        shards.sort_by_key(|shard| shard.range_start);
        Some(shards)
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
            let request = in_scope(&Scope::all(), GetRoutingRequest { confirmed: true, any_version: false });
            self.peers.admin(&address)?.get_routing(request).await
        };
        find(self.router.call(META_GROUP, ask).await?, name)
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
