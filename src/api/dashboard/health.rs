//! Surveys the nodes for the health verdict, which the dashboard and the gauges show.

use std::time::{Duration, SystemTime};

use evershard_health::{Absence, MetaEvidence, Survey};
use evershard_meta::moves::move_of;
use evershard_meta::state::{META_GROUP, find_group};
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_node::routing::{Leaders, routing_table};
use evershard_proto::v1::{
    GetNodeStatusRequest, MetaState, NodeAddress, NodeStatus, Placement, ReplicaDescription,
};
use futures_util::future::join_all;

pub(super) const ANSWER_WITHIN: Duration = Duration::from_millis(1500);
/// For a node that already misses its pings: long enough to learn why.
const FAIL_WITHIN: Duration = Duration::from_millis(150);

/// The placement comes from `state`, because the meta leader's answer is late while a node hangs.
pub async fn survey_nodes(peers: &PeerClients, view: &MetaView, state: &MetaState) -> Survey {
    let replies = join_all(state.nodes.iter().map(|node| ask(peers, view, node))).await;
    let mut survey = Survey::new(routing_table(state, &Leaders::new(), |_| true), SystemTime::now());
    for (node, reply) in state.nodes.iter().zip(replies) {
        // The dashboard and the gauges report jobs separately.
        survey.record(node.id, reply.map(|status| NodeStatus { job_problems: Vec::new(), ..status }));
    }
    let meta = find_group(state, META_GROUP).into_iter().flat_map(|group| &group.replicas);
    survey.meta = MetaEvidence::Replicas(
        meta.map(|r| ReplicaDescription { replica: r.replica, node: r.node }).collect(),
    );
    let running = state.groups.iter().flat_map(|g| g.replicas.iter().filter_map(|placed| move_of(g, placed)));
    survey.placement = Some(Placement {
        replicas: state.replicas,
        draining: state.draining.clone(),
        running: running.collect(),
        ..Placement::default()
    });
    survey
}

async fn ask(peers: &PeerClients, view: &MetaView, node: &NodeAddress) -> Result<NodeStatus, Absence> {
    let mut admin = peers.admin(&node.address).map_err(tonic::Status::from)?;
    let within = if view.reaches(node.id) { ANSWER_WITHIN } else { FAIL_WITHIN };
    let reply = tokio::time::timeout(within, admin.get_node_status(GetNodeStatusRequest::default())).await;
    Ok(reply.map_err(|_| Absence::Silent)??.into_inner())
}
