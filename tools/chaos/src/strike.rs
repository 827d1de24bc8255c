//! Does one fault to the cluster, and takes it back.
//!
//! Invariant: whatever was begun can be ended, also when it had no effect; nothing of it is left then.

use evershard::Client;
use futures_util::future::try_join_all;

use crate::cluster::{Cluster, Look};
use crate::error::ChaosError;
use crate::fall_behind::{await_forgotten, installs_a_snapshot};
use crate::fault::Fault;
use crate::proxy::{Conditions, Way};

/// A fault that goes on.
#[derive(Debug)]
pub(crate) struct Strike {
    /// Whom it hit.
    pub(crate) nodes: Vec<u64>,
    /// Each server was running, and one that was asked to stop did so in order.
    is_on_target: bool,
    undo: Undo,
}

#[derive(Debug)]
enum Undo {
    /// Start the servers that were hit.
    Start,
    /// The same when nobody's log of a shard has what they lack.
    StartBehind { shard: u32 },
    /// Let them go on.
    Continue,
    /// Mend these wires, which so many had met before.
    Mend { ways: Vec<Way>, met: u64 },
}

impl Strike {
    /// Hits `target`, for the sake of its replica of `shard`, with a fault that does not change the placement.
    pub(crate) async fn hit(
        cluster: &Cluster,
        fault: Fault,
        shard: u32,
        target: u64,
        look: &Look,
    ) -> Result<Self, ChaosError> {
        let all = cluster.nodes();
        let (mut nodes, mut is_on_target) = (vec![target], true);
        let undo = match fault {
            Fault::Kill => {
                cluster.kill(target).await?;
                Undo::Start
            }
            Fault::KillAll => {
                nodes.clone_from(&all);
                is_on_target = all.iter().all(|node| cluster.process(*node).is_some());
                try_join_all(all.iter().map(|node| cluster.kill(*node))).await?;
                Undo::Start
            }
            Fault::Restart => {
                is_on_target &= cluster.stop(target).await?;
                Undo::Start
            }
            Fault::Pause => {
                cluster.signal(target, libc::SIGSTOP);
                Undo::Continue
            }
            Fault::FallBehind => {
                cluster.kill(target).await?;
                Undo::StartBehind { shard }
            }
            of_network => {
                let mut others: Vec<u64> = all.into_iter().filter(|node| *node != target).collect();
                // The other end of a bridge has a replica of the shard: not every server does.
                let follower = look.follower(shard);
                others.sort_by_key(|node| Some(*node) != follower);
                match of_network {
                    Fault::Bridge => nodes.extend(others.first()),
                    Fault::Ring => nodes.extend(&others),
                    _ => {}
                }
                break_wires(cluster, of_network, target, &others)
            }
        };
        Ok(Strike { nodes, is_on_target, undo })
    }

    /// Cuts two servers from each other.
    pub(crate) fn between(cluster: &Cluster, one: u64, other: u64) -> Self {
        let undo = break_wires(cluster, Fault::Bridge, one, &[other]);
        Strike { nodes: vec![one, other], is_on_target: true, undo }
    }

    /// Takes it back; whether it did what it was meant to. What has to be pushed for that, `client` pushes.
    pub(crate) async fn end(self, cluster: &Cluster, client: &Client) -> Result<bool, ChaosError> {
        match self.undo {
            Undo::StartBehind { shard } => {
                if self.is_on_target {
                    await_forgotten(cluster, client, shard).await;
                }
                let mut are_installed = self.is_on_target;
                for node in self.nodes {
                    cluster.start_node(node).await?;
                    are_installed = are_installed && installs_a_snapshot(cluster, node).await;
                }
                Ok(are_installed)
            }
            Undo::Start => {
                for node in self.nodes {
                    cluster.start_node(node).await?;
                }
                Ok(self.is_on_target)
            }
            Undo::Continue => {
                for node in self.nodes {
                    cluster.signal(node, libc::SIGCONT);
                }
                Ok(self.is_on_target)
            }
            Undo::Mend { ways, met } => {
                let Some(network) = &cluster.network else { return Ok(false) };
                network.set(&ways, Conditions::default());
                Ok(self.is_on_target && network.met(&ways) > met)
            }
        }
    }
}

fn break_wires(cluster: &Cluster, fault: Fault, target: u64, others: &[u64]) -> Undo {
    let (ways, conditions) = fault.on_wires(target, others);
    let mut met = 0;
    if let Some(network) = &cluster.network {
        met = network.met(&ways);
        network.set(&ways, conditions);
    }
    Undo::Mend { ways, met }
}
