//! How nodes create, join and recover a cluster.

mod admission;
mod bootstrap;
mod fencing;
mod founder;
mod join;
mod unsafe_recovery;

use std::sync::Arc;

use crate::node::NodeParts;
use crate::process::wiring::{Tasks, shared, wire};
use admission::Admission;
use bootstrap::Bootstrap;
pub(crate) use fencing::Fencing;
use founder::Founder;
pub(crate) use join::Joiner;
use unsafe_recovery::UnsafeRecovery;

pub(crate) struct Membership {
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) fencing: Arc<Fencing>,
    pub(crate) joiner: Arc<Joiner>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) unsafe_recovery: Arc<UnsafeRecovery>,
}

impl Membership {
    pub(super) fn new(node: &NodeParts, tasks: &mut Tasks) -> Arc<Self> {
        let NodeParts { config, peers, identity, replicas, view, manager, proposer, versions, .. } = node;
        let NodeParts { liveness, raft_host, recovery, storage, .. } = node;
        let bootstrap =
            shared!(Bootstrap(config, replicas, peers, identity, view, manager, proposer, versions));
        let fencing = shared!(Fencing(config, storage, peers, raft_host, identity, view, manager));
        tasks.add(|stop| wire!(Founder(config, peers, identity, view, bootstrap)).run(stop));
        Arc::new(Membership {
            joiner: shared!(Joiner(
                config, replicas, peers, recovery, liveness, identity, view, proposer, fencing
            )),
            admission: shared!(Admission(config, peers, raft_host, view, proposer)),
            unsafe_recovery: shared!(UnsafeRecovery(
                config, storage, replicas, peers, raft_host, identity, view, manager, proposer, versions,
                fencing
            )),
            bootstrap,
            fencing,
        })
    }
}
