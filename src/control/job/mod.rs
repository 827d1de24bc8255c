//! Jobs, workers and sessions on the meta leader. The `meta` crate has the state that these coordinators change.
//!
//! | Part | Files |
//! |---|---|
//! | Who takes part | `sessions`, `coordinator` (workers join, tick and leave), `launches` (hosts), and their `leases` |
//! | A BSP step | `step_driver` collects arrivals into a `step_round`. `relay` has the shards prepare their sums, and `decider` logs the decision. `steps` serves workers that must send their parts again, and `step_sweep` discards abandoned parts |
//! | Data and local state | `streams`, `local_state`, `mirrors`, `text_key` |
//! | Checkpoints | `holds` pauses workers at a step, and `descent` gives a job's ancestry |
//! | Reports | `history`, `stalls`, `delays` |

mod coordinator;
mod decider;
mod delays;
mod descent;
mod history;
mod holds;
mod launches;
mod leases;
mod local_state;
mod mirrors;
mod relay;
mod sessions;
mod stalls;
mod step_driver;
mod step_round;
mod step_sweep;
mod steps;
mod streams;
mod text_key;

use std::sync::Arc;

pub use coordinator::JobChange;
use coordinator::JobCoordinator;
use decider::StepDecider;
pub(crate) use descent::descent_of;
use evershard_node::NodeParts;
use evershard_process::wiring::{Tasks, shared};
pub use history::{Histories, Initiator};
pub use holds::Holds;
pub(crate) use holds::{Held, places};
pub use launches::Launches;
use leases::Leases;
use local_state::LocalStates;
pub use mirrors::MirrorFinder;
use relay::StepRelay;
use sessions::Sessions;
pub use stalls::Stalls;
pub use step_driver::StepDriver;
use step_round::Rounds;
use steps::StepCoordinator;
pub use streams::Streams;
use text_key::TextKeys;

pub struct Jobs {
    pub sessions: Arc<Sessions>,
    pub coordinator: Arc<JobCoordinator>,
    pub steps: Arc<StepCoordinator>,
    pub driver: Arc<StepDriver>,
    pub local_states: Arc<LocalStates>,
    pub streams: Arc<Streams>,
    pub stalls: Arc<Stalls>,
    pub histories: Arc<Histories>,
    pub mirrors: Arc<MirrorFinder>,
    pub launches: Arc<Launches>,
    pub text_keys: Arc<TextKeys>,
    pub holds: Holds,
}

impl Jobs {
    pub(super) fn new(node: &NodeParts, tasks: &mut Tasks) -> Arc<Self> {
        let NodeParts { config, peers, raft_host, replicas, view, proposer, .. } = node;
        let leases = shared!(Leases(view));
        let holds = Holds::default();
        let sessions = shared!(Sessions(config, peers, view, proposer, leases));
        let coordinator = shared!(JobCoordinator(replicas, leases, holds, view, proposer, sessions));
        let relay = shared!(StepRelay(raft_host, view));
        let decider = shared!(StepDecider(view, proposer, relay));
        let rounds = shared!(Rounds(replicas, holds, view, relay, decider));
        let driver = shared!(StepDriver(view, coordinator, decider, rounds));
        let steps = shared!(StepCoordinator(leases, holds, view, proposer, coordinator, driver));
        let local_states = shared!(LocalStates(holds, view, proposer, coordinator));
        let streams = shared!(Streams(holds, view, proposer, coordinator, driver));
        let histories = shared!(Histories(view, proposer, streams));
        let stalls = shared!(Stalls(view, histories));
        let mirrors = shared!(MirrorFinder(view, peers, node.liveness));
        let launches = shared!(Launches(view, proposer, leases));
        tasks.add(|stop| leases.clone().run(stop));
        tasks.add(|stop| launches.clone().run(stop));
        tasks.add(|stop| histories.clone().run(stop));
        tasks.add(|stop| coordinator.clone().run(stop));
        tasks.add(|stop| driver.clone().resume(stop));
        tasks.add(|stop| step_sweep::run(replicas.clone(), view.clone(), stop));
        Arc::new(Jobs {
            sessions,
            coordinator,
            steps,
            driver,
            local_states,
            streams,
            stalls,
            histories,
            mirrors,
            launches,
            text_keys: shared!(TextKeys(view, proposer)),
            holds,
        })
    }
}
