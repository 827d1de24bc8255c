//! Collects what the verdict needs. Nodes are asked concurrently, and silent ones are not retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use evershard_health::{Absence, META_GROUP, MetaEvidence, Survey, Verdict, judge, meta_leader};
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{
    GetNodeStatusRequest, GetPlacementRequest, GetRoutingRequest, NodeStatus, Placement, Routing,
};
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use crate::cli::Global;
use crate::connection::Node;
use crate::error::{CtlError, words};

/// Below the connect timeout, so that a frozen TLS handshake counts as silence.
const ANSWER_WITHIN: Duration = Duration::from_millis(1900);
/// How long the other endpoints get to contradict the fastest.
const OUTVOTE_WITHIN: Duration = Duration::from_millis(200);
/// Long enough for a leader transfer or an election to finish.
const RECHECK_AFTER: Duration = Duration::from_millis(500);

/// Why each endpoint gave no routing table.
type Failures = BTreeMap<String, Absence>;

/// A routing table of the cluster that most endpoints belong to. Another cluster may have taken over an address.
pub(crate) async fn find_cluster(global: &Global) -> Result<Result<Routing, Failures>, CtlError> {
    let connector = global.connector();
    let endpoints = global.endpoints.iter().map(|address| Node::new(address.trim(), &connector));
    let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
    let ask = |node| async move { (node, routing_of(global, node, false).await) };
    let mut replies: FuturesUnordered<_> = endpoints.iter().map(ask).collect();
    let (mut tables, mut failures) = (Vec::<Routing>::new(), Failures::new());
    loop {
        let next = if tables.is_empty() {
            Ok(replies.next().await)
        } else {
            timeout(OUTVOTE_WITHIN, replies.next()).await
        };
        match next {
            Ok(Some((_, Ok(routing)))) => tables.push(routing),
            Ok(Some((node, Err(absence)))) => drop(failures.insert(node.address.clone(), absence)),
            _ => break,
        }
    }
    let votes =
        |routing: &Routing| tables.iter().filter(|other| other.cluster_id == routing.cluster_id).count();
    Ok(tables.iter().max_by_key(|routing| (votes(routing), recency(routing))).cloned().ok_or(failures))
}

pub(crate) async fn take(global: &Global, routing: Routing) -> Result<Survey, CtlError> {
    let mut survey = Survey::new(routing, SystemTime::now());
    if global.is_namespace_given {
        survey.counted_runs = Some(global.namespace.clone());
    }
    ask_nodes(global, &mut survey).await?;
    if judge(&survey).health.status == Verdict::Unavailable && survey.answers.len() > survey.absences.len() {
        // The answers are not of one instant, so a leader change can look like an outage.
        sleep(RECHECK_AFTER).await;
        ask_nodes(global, &mut survey).await?;
    }
    Ok(survey)
}

/// Asks every node that is not already known to be absent.
async fn ask_nodes(global: &Global, survey: &mut Survey) -> Result<(), CtlError> {
    let connector = global.connector();
    let absent = survey.routing.nodes.iter().filter(|node| survey.absences.contains_key(&node.id));
    let mut asked: BTreeSet<_> = absent.map(|node| (node.id, node.address.clone())).collect();
    let mut leaders = BTreeMap::new();
    // A newer routing table may name more nodes, or other addresses.
    loop {
        let new = survey.routing.nodes.iter().filter(|node| asked.insert((node.id, node.address.clone())));
        let new = new.map(|node| Ok((node.id, Node::new(&node.address, &connector)?)));
        let new = new.collect::<Result<Vec<_>, CtlError>>()?;
        if new.is_empty() {
            break;
        }
        let replies =
            new.iter().map(|(_, node)| join(ask_node(global, node), routing_of(global, node, false)));
        for ((id, _), ((status, led), routing)) in new.iter().zip(join_all(replies).await) {
            leaders.insert(*id, led);
            if survey.record(*id, status)
                && let Ok(routing) = routing
                && recency(&routing) > recency(&survey.routing)
            {
                survey.routing = routing;
            }
        }
    }
    let members: BTreeSet<u64> = survey.routing.nodes.iter().map(|node| node.id).collect();
    survey.answers.retain(|id, _| members.contains(id));
    survey.absences.retain(|id, _| members.contains(id));
    let led = meta_leader(&survey.answers).and_then(|id| leaders.remove(&id)).unwrap_or_default();
    (survey.placement, survey.meta) = (led.placement, MetaEvidence::Confirmed(led.is_confirmed));
    Ok(())
}

/// What only the meta leader answers.
#[derive(Default)]
struct LeaderReply {
    placement: Option<Placement>,
    is_confirmed: bool,
}

async fn ask_node(global: &Global, node: &Node) -> (Result<NodeStatus, Absence>, LeaderReply) {
    let status = answer(global, node.admin().get_node_status(GetNodeStatusRequest::default())).await;
    let mut replicas = status.iter().flat_map(|status| &status.replicas);
    if !replicas.any(|replica| replica.group == META_GROUP && replica.role() == ReplicaRole::Leader) {
        return (status, LeaderReply::default());
    }
    let mut cluster = node.cluster();
    let placement = answer(global, cluster.get_placement(GetPlacementRequest {}));
    let (placement, confirmed) = join(placement, routing_of(global, node, true)).await;
    (status, LeaderReply { placement: placement.ok(), is_confirmed: confirmed.is_ok() })
}

fn recency(routing: &Routing) -> (u64, u64) {
    (routing.recovery_epoch, routing.version)
}

async fn routing_of(global: &Global, node: &Node, confirmed: bool) -> Result<Routing, Absence> {
    let routing =
        answer(global, node.admin().get_routing(GetRoutingRequest { confirmed, any_version: true })).await?;
    if routing.cluster_id.is_empty() {
        return Err(Absence::Down("belongs to no cluster yet".to_owned()));
    }
    Ok(routing)
}

async fn answer<T>(
    global: &Global,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Absence> {
    let reply = timeout(ANSWER_WITHIN.min(global.timeout()), call).await.map_err(|_| Absence::Silent)?;
    reply.map(Response::into_inner).map_err(|status| Status::new(status.code(), words(&status)).into())
}
