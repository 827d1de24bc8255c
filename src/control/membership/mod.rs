//! How nodes create, join, upgrade and recover a cluster.

mod admission;
mod adoption;
mod bootstrap;
mod fencing;
mod founder;
mod greeter;
mod join;
mod unsafe_recovery;
mod upgrade;

use std::sync::Arc;

use admission::Admission;
use bootstrap::Bootstrap;
use evershard_node::NodeParts;
use evershard_process::wiring::{Tasks, shared, wire};
pub use fencing::Fencing;
use founder::Founder;
pub use greeter::Greeter;
pub(crate) use join::Joiner;
use unsafe_recovery::UnsafeRecovery;
pub use upgrade::Upgrade;

use self::adoption::Adoption;

pub struct Membership {
    pub bootstrap: Arc<Bootstrap>,
    pub fencing: Arc<Fencing>,
    pub greeter: Arc<Greeter>,
    pub joiner: Arc<Joiner>,
    pub admission: Arc<Admission>,
    pub unsafe_recovery: Arc<UnsafeRecovery>,
    pub upgrade: Arc<Upgrade>,
}

impl Membership {
    pub(super) fn new(node: &NodeParts, tasks: &mut Tasks) -> Arc<Self> {
        let NodeParts { config, peers, identity, replicas, view, manager, proposer, versions, .. } = node;
        let NodeParts { liveness, raft_host, recovery, storage, .. } = node;
        let bootstrap =
            shared!(Bootstrap(config, replicas, peers, identity, view, manager, proposer, versions));
        let fencing = shared!(Fencing(config, storage, peers, raft_host, identity, view, manager));
        tasks.add(|stop| wire!(Founder(config, peers, identity, view, bootstrap)).run(stop));
        let found = storage.log_ends();
        let greeter = shared!(Greeter(
            config,
            storage,
            replicas,
            peers,
            identity,
            node.incarnations,
            view,
            manager,
            raft_host,
            found
        ));
        tasks.add(|stop| greeter.clone().run(stop));
        tasks.add(|stop| greeter.clone().keep_saved(stop));
        let admission = shared!(Admission(config, peers, raft_host, view, proposer));
        let adoption = wire!(Adoption(identity, view, proposer));
        if adoption.prepare() {
            admission.learn_addresses();
            tasks.add(|stop| adoption.run(stop));
        }
        Arc::new(Membership {
            joiner: shared!(Joiner(
                config, replicas, peers, recovery, liveness, identity, view, proposer, fencing
            )),
            admission,
            greeter,
            unsafe_recovery: shared!(UnsafeRecovery(
                config, storage, replicas, peers, raft_host, identity, view, manager, proposer, fencing
            )),
            upgrade: shared!(Upgrade(config, peers, recovery, view, proposer)),
            bootstrap,
            fencing,
        })
    }
}
