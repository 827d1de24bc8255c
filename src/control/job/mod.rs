//! Jobs, workers and sessions on the meta leader.

mod coordinator;
mod decider;
mod holds;
mod local_state;
mod relay;
mod sessions;
mod stalls;
mod step_driver;
mod step_round;
mod step_sweep;
mod steps;
mod streams;

use std::sync::Arc;

use crate::node::NodeParts;
use crate::process::wiring::{Tasks, shared};
use coordinator::{JobCoordinator, WorkerLeases};
use decider::StepDecider;
pub(crate) use holds::{Holds, places};
use local_state::LocalStates;
use relay::StepRelay;
use sessions::Sessions;
pub(crate) use stalls::Stalls;
pub(crate) use step_driver::StepDriver;
use step_round::Rounds;
use steps::StepCoordinator;
pub(crate) use streams::Streams;

pub(crate) struct Jobs {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) coordinator: Arc<JobCoordinator>,
    pub(crate) steps: Arc<StepCoordinator>,
    pub(crate) driver: Arc<StepDriver>,
    pub(crate) local_states: Arc<LocalStates>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) stalls: Arc<Stalls>,
    pub(crate) holds: Holds,
}

impl Jobs {
    pub(super) fn new(node: &NodeParts, tasks: &mut Tasks) -> Arc<Self> {
        let NodeParts { config, peers, raft_host, replicas, view, proposer, versions, .. } = node;
        let (leases, holds): (Arc<WorkerLeases>, Holds) = Default::default();
        let sessions = shared!(Sessions(config, peers, replicas, view, proposer));
        let coordinator =
            shared!(JobCoordinator(replicas, leases, holds, view, proposer, versions, sessions));
        let relay = shared!(StepRelay(raft_host, view));
        let decider = shared!(StepDecider(view, proposer, relay));
        let rounds = shared!(Rounds(replicas, holds, view, relay, decider));
        let driver = shared!(StepDriver(view, coordinator, decider, rounds));
        let steps = shared!(StepCoordinator(leases, holds, view, proposer, coordinator, driver));
        let local_states = shared!(LocalStates(holds, view, proposer, versions, coordinator));
        let streams = shared!(Streams(holds, view, proposer, versions, coordinator, driver));
        let stalls = shared!(Stalls(view, streams));
        tasks.add(|stop| stalls.clone().run(stop));
        tasks.add(|stop| coordinator.clone().run(stop));
        tasks.add(|stop| driver.clone().resume(stop));
        tasks.add(|stop| step_sweep::run(replicas.clone(), view.clone(), stop));
        Arc::new(Jobs { sessions, coordinator, steps, driver, local_states, streams, stalls, holds })
    }
}
