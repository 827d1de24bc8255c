//! Collects what the verdict needs. Nodes are asked concurrently, and silent ones are not retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evershard_proto::v1::{GetNodeStatusRequest, GetPlacementRequest, GetRoutingRequest, Routing};
use evershard_security::Connector;
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::verdict::{Health, Survey, Verdict};
use crate::cli::Global;
use crate::commands::status::meta_leader;
use crate::connection::Node;
use crate::error::{CtlError, words};

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Long enough for a leader transfer or an election to finish.
const RECHECK_AFTER: Duration = Duration::from_millis(500);

pub(super) async fn check(global: &Global) -> Result<Health, CtlError> {
    let connector = global.connector();
    let endpoints = global.endpoints.iter().map(|address| Node::new(address.trim(), &connector));
    let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
    let within = ANSWER_WITHIN.min(global.timeout());
    let routing = match first_routing(&endpoints, within).await {
        Ok(routing) => routing,
        Err(reasons) => return Ok(Health { status: Verdict::Unavailable, reasons }),
    };
    let first = survey(&connector, routing, BTreeSet::new(), within).await;
    let health = first.health();
    if health.status != Verdict::Unavailable {
        return Ok(health);
    }
    // The answers are not of one instant, so a leader change can look like an outage.
    sleep(RECHECK_AFTER).await;
    let ids = first.routing.nodes.iter().map(|node| node.id);
    let silent = ids.filter(|id| !first.answers.contains_key(id)).collect();
    Ok(survey(&connector, first.routing, silent, within).await.health())
}

/// The routing table of the fastest endpoint, or why each one failed.
async fn first_routing(endpoints: &[Node], within: Duration) -> Result<Routing, Vec<String>> {
    let ask = |node| async move { (node, routing_of(node, false, within).await) };
    let mut replies: FuturesUnordered<_> = endpoints.iter().map(ask).collect();
    let mut reasons = Vec::new();
    while let Some((node, reply)) = replies.next().await {
        match reply {
            Ok(routing) if !routing.cluster_id.is_empty() => return Ok(routing),
            Ok(_) => reasons.push(format!("{}: belongs to no cluster yet", node.address)),
            Err(problem) => reasons.push(format!("{}: {problem}", node.address)),
        }
    }
    reasons.sort();
    Err(reasons)
}

/// Asks every node except those in `asked`, and then the meta leader.
async fn survey(
    connector: &Connector,
    mut routing: Routing,
    mut asked: BTreeSet<u64>,
    within: Duration,
) -> Survey {
    let (mut answers, mut nodes) = (BTreeMap::new(), BTreeMap::new());
    // The first routing table may be stale, and a newer one may name more nodes.
    loop {
        let new = routing.nodes.iter().filter(|node| asked.insert(node.id));
        let new: Vec<_> =
            new.filter_map(|node| Some((node.id, Node::new(&node.address, connector).ok()?))).collect();
        if new.is_empty() {
            break;
        }
        let replies = new.into_iter().map(|(id, node)| async move {
            let mut admin = node.admin();
            let status = answer(admin.get_node_status(GetNodeStatusRequest::default()), within);
            let (status, known) = join(status, routing_of(&node, false, within)).await;
            (id, node, status, known)
        });
        for (id, node, status, known) in join_all(replies).await {
            // Another node may have taken over the address.
            if let Some(status) = status.ok().filter(|status| status.node == id) {
                answers.insert(id, status);
                nodes.insert(id, node);
            }
            keep_newer(&mut routing, known.ok());
        }
    }
    answers.retain(|id, _| routing.nodes.iter().any(|node| node.id == *id));
    let (mut placement, mut is_meta_confirmed) = (None, false);
    if let Some(leader) = meta_leader(&answers).and_then(|id| nodes.get(&id)) {
        let mut cluster = leader.cluster();
        let planned = answer(cluster.get_placement(GetPlacementRequest {}), within);
        let (planned, confirmed) = join(planned, routing_of(leader, true, within)).await;
        (placement, is_meta_confirmed) = (planned.ok(), confirmed.is_ok());
    }
    Survey { routing, answers, placement, is_meta_confirmed }
}

fn keep_newer(routing: &mut Routing, other: Option<Routing>) {
    let age = |routing: &Routing| (routing.recovery_epoch, routing.version);
    if let Some(newer) =
        other.filter(|other| other.cluster_id == routing.cluster_id && age(other) > age(routing))
    {
        *routing = newer;
    }
}

async fn routing_of(node: &Node, confirmed: bool, within: Duration) -> Result<Routing, String> {
    answer(node.admin().get_routing(GetRoutingRequest { confirmed }), within).await
}

async fn answer<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
    within: Duration,
) -> Result<T, String> {
    match timeout(within, call).await {
        Ok(reply) => reply.map(Response::into_inner).map_err(|status| words(&status)),
        Err(_) => Err(format!("no answer within {} s", within.as_secs())),
    }
}
