//! Decides where replicas and leaders should be, and moves them there.

mod balancer;
mod facts;
mod leader_plan;
mod leaders;
mod local;
mod planner;
mod requests;
mod splitter;
mod stalls;
mod survey;
mod transfer;
mod voters;

use std::sync::Arc;

use balancer::Balancer;
use evershard_node::NodeParts;
use evershard_process::wiring::{Tasks, shared, wire};
use leaders::DiskKeeper;
use local::LocalAgent;
pub use requests::PlacementRequests;
use splitter::Splitter;
pub use stalls::Stalls;
use survey::Surveyor;
use transfer::LeaderMover;
pub use transfer::{FORWARDED_METADATA, Origin};
use voters::VoterReconciler;

use crate::backup::ArchiveRetention;
use crate::job::MirrorFinder;
use crate::membership::Joiner;

pub struct Placement {
    pub requests: Arc<PlacementRequests>,
    pub mover: Arc<LeaderMover>,
    pub agent: Arc<LocalAgent>,
    pub voters: Arc<VoterReconciler>,
    pub stalls: Arc<Stalls>,
}

impl Placement {
    pub(super) fn new(
        node: &NodeParts,
        joiner: &Arc<Joiner>,
        retention: &Arc<ArchiveRetention>,
        mirrors: &Arc<MirrorFinder>,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let NodeParts { config, peers, liveness, identity, replicas, view, proposer, disk, .. } = node;
        let agent = shared!(LocalAgent(
            config,
            replicas,
            identity,
            view,
            node.manager,
            proposer,
            joiner,
            retention,
            disk
        ));
        let voters = shared!(VoterReconciler(
            replicas,
            node.started,
            view,
            proposer,
            liveness,
            retention,
            identity,
            node.incarnations,
            mirrors
        ));
        let stalls = Arc::new(Stalls::new(retention.patience()));
        let surveyor = shared!(Surveyor(config, peers, liveness));
        let mover = shared!(LeaderMover(config, replicas, peers, view, proposer));
        let requests = shared!(PlacementRequests(config, view, proposer, surveyor));
        tasks.add(|stop| voters.clone().run(stop));
        tasks.add(|stop| wire!(Balancer(config, view, proposer, surveyor, mover, stalls)).run(stop));
        tasks.add(|stop| wire!(Splitter(replicas, view, proposer)).run(stop));
        Arc::new(Placement { requests, mover, agent, voters, stalls })
    }
}

/// It watches only this node's disk, so it runs before the coordinators do.
pub(super) fn keep_disk(node: &NodeParts, tasks: &mut Tasks) {
    let NodeParts { config, replicas, readiness, disk, push_gate, liveness, links, .. } = node;
    tasks.add(|stop| {
        shared!(DiskKeeper(config, replicas, readiness, disk, push_gate, liveness, links)).run(stop)
    });
}
