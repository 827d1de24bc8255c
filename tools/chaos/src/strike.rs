//! Does one fault to the cluster, and takes it back.
//!
//! Invariant: whatever was begun can be ended, also when it had no effect; nothing of it is left then.

use std::time::Duration;

use evershard::Client;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Look};
use crate::error::ChaosError;
use crate::fall_behind::{await_forgotten, installs_a_snapshot};
use crate::fault::Fault;
use crate::plan::Plan;
use crate::proxy::{Conditions, Way};
use crate::reshape::Reshape;
use crate::schedule::Stroke;

/// An election may be under way because of another fault.
const LEADER_WITHIN: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);

/// A fault that goes on.
#[derive(Debug)]
pub(crate) struct Strike {
    pub(crate) fault: Fault,
    /// Whom it hit.
    pub(crate) nodes: Vec<u64>,
    /// How many shards each of them led.
    pub(crate) led: Vec<usize>,
    /// The one server that was to be hit led the shard, or followed in it; or all were there to be hit.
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
    /// Wait for a placement change, if one began.
    Finish(Option<Reshape>),
}

impl Strike {
    /// Hits the leader of the stroke's shard, or a follower when that is the fault; without one, some server.
    pub(crate) async fn begin(cluster: &Cluster, stroke: &Stroke) -> Result<Self, ChaosError> {
        let (meant, look) = await_target(cluster, stroke).await;
        Self::hit(cluster, stroke, meant, &look).await
    }

    /// Hits the server `meant`, or some server.
    pub(crate) async fn hit(
        cluster: &Cluster,
        stroke: &Stroke,
        meant: Option<u64>,
        look: &Look,
    ) -> Result<Self, ChaosError> {
        let all = cluster.nodes();
        let target = meant.unwrap_or_else(|| all[stroke.shard as usize % all.len()]);
        let (mut nodes, mut is_on_target) = (vec![target], meant.is_some());
        let undo = match stroke.fault {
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
                Undo::StartBehind { shard: stroke.shard }
            }
            fault if fault.changes_placement() => {
                let reshape = Reshape::begin(cluster, fault, look.shard(stroke.shard), target).await?;
                nodes = reshape.map_or(nodes, Reshape::nodes);
                Undo::Finish(reshape)
            }
            of_network => {
                let mut others: Vec<u64> = all.into_iter().filter(|node| *node != target).collect();
                // The other end of a bridge has a replica of the shard: not every server does.
                let follower = look.follower(stroke.shard);
                others.sort_by_key(|node| Some(*node) != follower);
                match of_network {
                    Fault::Bridge => nodes.extend(others.first()),
                    Fault::Ring => nodes.extend(&others),
                    _ => {}
                }
                let (ways, conditions) = of_network.on_wires(target, &others);
                let mut met = 0;
                if let Some(network) = &cluster.network {
                    met = network.met(&ways);
                    network.set(&ways, conditions);
                }
                Undo::Mend { ways, met }
            }
        };
        let led = nodes.iter().map(|node| look.led_by(*node)).collect();
        Ok(Strike { fault: stroke.fault, nodes, led, is_on_target, undo })
    }

    /// Takes it back; whether it did what it was meant to. What has to be pushed for that, `client` pushes.
    pub(crate) async fn end(
        self,
        cluster: &Cluster,
        client: &Client,
        plan: &Plan,
    ) -> Result<bool, ChaosError> {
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
            Undo::Finish(Some(reshape)) => reshape.finish(cluster, plan).await,
            _ => self.undo(cluster).await,
        }
    }

    /// Restarts, resumes or reconnects the servers without waiting for anything. Returns whether it hit its target.
    pub(crate) async fn undo(self, cluster: &Cluster) -> Result<bool, ChaosError> {
        match self.undo {
            Undo::Start | Undo::StartBehind { .. } => {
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
            Undo::Finish(_) => Ok(false),
            Undo::Mend { ways, met } => {
                let Some(network) = &cluster.network else { return Ok(false) };
                network.set(&ways, Conditions::default());
                Ok(self.is_on_target && network.met(&ways) > met)
            }
        }
    }
}

/// Whom to hit, and how things stood then.
async fn await_target(cluster: &Cluster, stroke: &Stroke) -> (Option<u64>, Look) {
    let deadline = Instant::now() + LEADER_WITHIN;
    loop {
        let look = cluster.look().await;
        let target = if stroke.fault.is_for_followers() {
            look.follower(stroke.shard)
        } else {
            look.leader(stroke.shard)
        };
        if target.is_some() || Instant::now() >= deadline {
            return (target, look);
        }
        sleep(POLL).await;
    }
}
