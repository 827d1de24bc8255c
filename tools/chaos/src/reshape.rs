//! Faults that change the placement of replicas.
//!
//! Each has three phases. [`prepare`] adds or removes a node before the round. [`Reshape::begin`] starts the
//! change, which another fault may then disturb. [`Reshape::finish`] runs once that fault is healed, and
//! requires the cluster to complete the change by itself.

use std::time::Duration;

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{MoveReason, NodeExit, Placement, ReplicaMove, ShardDescription};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::error::ChaosError;
use crate::fault::Fault;
use crate::plan::Plan;

/// The cluster has at most this many servers more than at the start.
const EXTRA_NODES_MAX: u64 = 2;
const POLL: Duration = Duration::from_millis(100);

/// Waits for earlier moves, then adds or removes a server if `fault` needs that.
pub(crate) async fn prepare(cluster: &Cluster, plan: &Plan, fault: Fault) -> Result<(), ChaosError> {
    let placement = wait(cluster, plan.converge_within, "finishing earlier moves", is_settled).await?;
    let nodes = cluster.nodes();
    let count = nodes.len() as u64;
    let needs_node = match fault {
        Fault::Lose | Fault::Drain => count <= plan.nodes,
        Fault::Move => count <= u64::from(placement.replicas),
        _ => false,
    };
    if needs_node {
        Reshape::Add { node: cluster.add_node().await? }.finish(cluster, plan).await?;
    } else if fault == Fault::Add && count >= plan.nodes + EXTRA_NODES_MAX {
        Reshape::Drain { node: nodes[nodes.len() - 1], recorded: false }.finish(cluster, plan).await?;
    }
    Ok(())
}

/// A change in progress. `recorded` is false if the meta leader has not accepted it yet.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reshape {
    Lose { node: u64 },
    Add { node: u64 },
    Drain { node: u64, recorded: bool },
    Move { shard: u32, from: u64, to: u64, recorded: bool },
    Split { node: u64, shard: u32, group: u64, recorded: bool },
}

impl Reshape {
    /// Starts `fault` on `shard`, whose leader is `node`. `None` if the shard offers nothing to change.
    pub(crate) async fn begin(
        cluster: &Cluster,
        fault: Fault,
        shard: Option<&ShardDescription>,
        node: u64,
    ) -> Result<Option<Self>, ChaosError> {
        let record = async |change| cluster.placement(Some(change)).await.is_ok();
        Ok(match (fault, shard) {
            (Fault::Lose, _) => {
                cluster.destroy(node).await?;
                Some(Reshape::Lose { node })
            }
            (Fault::Add, _) => Some(Reshape::Add { node: cluster.add_node().await? }),
            (Fault::Drain, _) => Some(Reshape::Drain { node, recorded: record(drain(node, false)).await }),
            (Fault::Move, Some(of)) if hosts(of, node) => {
                let Some(to) = cluster.nodes().into_iter().find(|to| !hosts(of, *to)) else {
                    return Ok(None);
                };
                let recorded = record(move_replica(of.shard, node, to)).await;
                Some(Reshape::Move { shard: of.shard, from: node, to, recorded })
            }
            (Fault::Split, Some(&ShardDescription { shard, group, .. })) => {
                Some(Reshape::Split { node, shard, group, recorded: record(Change::Split(group)).await })
            }
            _ => None,
        })
    }

    /// The servers that it concerns.
    pub(crate) fn nodes(self) -> Vec<u64> {
        match self {
            Reshape::Lose { node }
            | Reshape::Add { node }
            | Reshape::Drain { node, .. }
            | Reshape::Split { node, .. } => vec![node],
            Reshape::Move { from, to, .. } => vec![from, to],
        }
    }

    /// Waits until the change is complete, and returns whether it had its effect.
    pub(crate) async fn finish(self, cluster: &Cluster, plan: &Plan) -> Result<bool, ChaosError> {
        let within = plan.converge_within;
        match self {
            Reshape::Lose { node } => {
                let what = format!("rebuilding the replicas of lost server {node}");
                wait(cluster, plan.replace_after + within, &what, |now| is_vacated(now, node)).await?;
                remove(cluster, node, within).await?;
                cluster.release(node);
            }
            Reshape::Add { node } => {
                let what = format!("giving new server {node} its share");
                wait(cluster, within, &what, |now| has_share(now, node)).await?;
            }
            Reshape::Drain { node, recorded } => {
                if !recorded {
                    request(cluster, within, drain(node, false)).await?;
                }
                wait(cluster, within, &format!("draining server {node}"), |now| is_vacated(now, node))
                    .await?;
                remove(cluster, node, within).await?;
                cluster.destroy(node).await?;
                cluster.release(node);
            }
            Reshape::Move { shard, from, to, recorded } => {
                let has =
                    |now: &Placement, node| shards(now).iter().any(|of| of.shard == shard && hosts(of, node));
                let what = format!("moving shard {shard} from server {from} to {to}");
                if !recorded {
                    let now = wait(cluster, within, &what, is_settled).await?;
                    // The reply was lost, or repair has moved the shard.
                    if has(&now, to) || !has(&now, from) {
                        return Ok(has(&now, to));
                    }
                    request(cluster, within, move_replica(shard, from, to)).await?;
                }
                // If the other fault kept `to` silent, repair may have chosen another server.
                return Ok(has(&wait(cluster, within, &what, is_settled).await?, to));
            }
            Reshape::Split { shard, group, recorded, .. } => {
                let what = format!("splitting shard {shard}");
                let is_split = |now: &Placement| shards(now).iter().all(|of| of.group != group);
                if !recorded && !is_split(&wait(cluster, within, &what, is_settled).await?) {
                    request(cluster, within, Change::Split(group)).await?;
                }
                wait(cluster, within, &what, |now| is_split(now) && is_settled(now)).await?;
            }
        }
        Ok(true)
    }
}

pub(crate) fn drain(node: u64, remove: bool) -> Change {
    Change::Drain(NodeExit { node, remove })
}

pub(crate) fn move_replica(shard: u32, from_node: u64, to_node: u64) -> Change {
    Change::Move(ReplicaMove { shard, from_node, to_node, ..Default::default() })
}

async fn remove(cluster: &Cluster, node: u64, within: Duration) -> Result<(), ChaosError> {
    request(cluster, within, drain(node, true)).await?;
    let is_gone = |now: &Placement| !nodes(now).contains(&node) && is_settled(now);
    wait(cluster, within, &format!("removing server {node}"), is_gone).await.map(drop)
}

/// Retries refusals too: the meta leader may still consider a restarted server down.
async fn request(cluster: &Cluster, within: Duration, change: Change) -> Result<(), ChaosError> {
    let deadline = Instant::now() + within;
    while let Err(state) = cluster.placement(Some(change)).await {
        if Instant::now() >= deadline {
            return Err(ChaosError::Stalled { what: format!("recording {change:?}"), within, state });
        }
        sleep(POLL).await;
    }
    Ok(())
}

async fn wait(
    cluster: &Cluster,
    within: Duration,
    what: &str,
    is_done: impl Fn(&Placement) -> bool,
) -> Result<Placement, ChaosError> {
    let deadline = Instant::now() + within;
    loop {
        match cluster.placement(None).await {
            Ok(placement) if is_done(&placement) => return Ok(placement),
            last if Instant::now() >= deadline => {
                let state = last.map_or_else(|error| error, |placement| describe(&placement));
                return Err(ChaosError::Stalled { what: what.to_owned(), within, state });
            }
            _ => sleep(POLL).await,
        }
    }
}

pub(crate) fn describe(placement: &Placement) -> String {
    let Placement { running, planned, splits, obstacles, .. } = placement;
    let on = |shard: &ShardDescription| shard.replicas.iter().map(|replica| replica.node).collect();
    let replicas: Vec<Vec<u64>> = shards(placement).iter().map(on).collect();
    format!(
        "servers {:?}, replicas on {replicas:?}, running {running:?}, planned {planned:?}, splits {splits:?}, obstacles {obstacles:?}",
        nodes(placement)
    )
}

pub(crate) fn shards(placement: &Placement) -> &[ShardDescription] {
    placement.routing.as_ref().map_or(&[], |routing| &routing.shards)
}

pub(crate) fn nodes(placement: &Placement) -> Vec<u64> {
    placement.routing.iter().flat_map(|routing| &routing.nodes).map(|node| node.id).collect()
}

pub(crate) fn hosts(shard: &ShardDescription, node: u64) -> bool {
    shard.replicas.iter().any(|replica| replica.node == node)
}

/// Nothing runs or is due, and every shard has its replicas.
pub(crate) fn is_settled(placement: &Placement) -> bool {
    let is_paused =
        |planned: &ReplicaMove| placement.balance_paused && planned.reason() == MoveReason::Balance;
    placement.running.is_empty()
        && placement.splits.is_empty()
        && placement.planned.iter().all(is_paused)
        && shards(placement).iter().all(|shard| shard.replicas.len() == placement.replicas as usize)
}

fn is_vacated(placement: &Placement, node: u64) -> bool {
    is_settled(placement) && !shards(placement).iter().any(|shard| hosts(shard, node))
}

/// With fewer than two replicas per server, a balanced cluster may leave a server without a shard.
fn has_share(placement: &Placement, node: u64) -> bool {
    let (nodes, shards) = (nodes(placement), shards(placement));
    let is_due = !placement.balance_paused && shards.len() * placement.replicas as usize >= 2 * nodes.len();
    nodes.contains(&node)
        && is_settled(placement)
        && (!is_due || shards.iter().any(|shard| hosts(shard, node)))
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{NodeDescription, ReplicaDescription, Routing};

    use super::*;

    /// Four nodes, and four shards with replicas on `on`.
    fn placement(on: &[u64]) -> Placement {
        let replicas = on.iter().map(|node| ReplicaDescription { replica: *node, node: *node }).collect();
        let shards = vec![ShardDescription { replicas, ..Default::default() }; 4];
        let nodes = (1..=4).map(|id| NodeDescription { id, ..Default::default() }).collect();
        Placement {
            replicas: 3,
            routing: Some(Routing { nodes, shards, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn a_node_is_vacated_only_when_its_replicas_are_elsewhere() {
        assert!(!is_vacated(&placement(&[1, 2, 3]), 3));
        assert!(!is_vacated(&placement(&[1, 2]), 3), "dropped without a successor");
        assert!(is_vacated(&placement(&[1, 2, 4]), 3));
        assert!(!is_vacated(
            &Placement { running: vec![ReplicaMove::default()], ..placement(&[1, 2, 4]) },
            3
        ));
    }

    #[test]
    fn a_new_node_needs_a_replica_unless_balancing_is_paused() {
        assert!(has_share(&placement(&[1, 2, 4]), 4));
        assert!(!has_share(&placement(&[1, 2, 3]), 4));
        let planned = vec![ReplicaMove { reason: MoveReason::Balance.into(), ..Default::default() }];
        let paused = Placement { balance_paused: true, planned, ..placement(&[1, 2, 3]) };
        assert!(has_share(&paused, 4));
        assert!(!has_share(&paused, 5), "not joined");
    }
}
