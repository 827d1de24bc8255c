//! Disks and servers that come back after the cluster has given up on them, and servers that start again and again.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::rollbacks::{await_calm, await_witnesses};
use crate::checks::Promise;
use crate::cluster::{Cluster, Snapshot};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::faults::Faulty;
use crate::explore::operations::losses::{await_whole, choose_victim};
use crate::explore::operations::placement::Pick;
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY, World};

/// For the cluster to notice an empty disk. Another fault can prevent that.
const REPAIR_BEGINS_WITHIN: Duration = Duration::from_secs(5);
const REBUILT_WITHIN: Duration = Duration::from_secs(20);
/// Peers have been greeted by a server after this time, and count a silent one as stopped.
const NOTICED_WITHIN: Duration = Duration::from_secs(4);
const EXITS_WITHIN: Duration = Duration::from_secs(20);
/// A server in a crash loop runs long enough to greet its peers.
const RUNS_FOR: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(50);

/// Returns whether it happened in time.
async fn within(limit: Duration, has_happened: impl AsyncFn() -> bool) -> bool {
    let wait = async {
        while !has_happened().await {
            sleep(POLL).await;
        }
    };
    timeout(limit, wait).await.is_ok()
}

/// Kills the servers, and keeps their disks as they are then.
async fn unmount(world: &World, nodes: &[u64]) -> Outcome<Snapshot> {
    for node in nodes {
        world.cluster.kill(*node).await?;
    }
    Ok(world.cluster.snapshot(nodes, world.dir.join(world.unique_name("volume")))?)
}

/// Starts a server once without its volume, which returns `after_ms` into the repair.
pub(super) async fn volume(turn: &Turn<'_>, pick: u32, after_ms: u64) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, Pick::Nth(pick)).await else { return Ok(false) };
    let (_faulty, power) = (Faulty::new(world), world.lock(POWER).await);
    world.watch.borrow_mut().wiped.insert(node, world.now());
    let volume = unmount(world, &[node]).await?;
    world.cluster.wipe(node).await?;
    world.cluster.start_node(node).await?;
    drop(power);
    world.log(format_args!("    server {node} starts without its volume"));
    turn.begin();
    let is_repaired = async || {
        let placement = world.cluster.placement(None).await.unwrap_or_default();
        placement.running.iter().any(|running| running.to_node == node)
    };
    within(REPAIR_BEGINS_WITHIN, is_repaired).await;
    sleep(Duration::from_millis(after_ms)).await;
    let _power = world.lock(POWER).await;
    world.watch.borrow_mut().wiped.insert(node, world.now());
    world.cluster.roll_back(volume).await?;
    world.log(format_args!("    server {node} has its volume again"));
    world.note_topology_change();
    Ok(true)
}

/// Freezes a server, and replaces it with an empty one at another address. The frozen one must exit when it wakes up, also
/// if the replacement `is_down` then. In the end, the replacement's disk moves to the old address.
pub(super) async fn frozen(turn: &Turn<'_>, pick: u32, is_down: bool) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, Pick::Nth(pick)).await else { return Ok(false) };
    let (_power, _faulty) = (await_calm(turn).await, Faulty::new(world));
    let disk = Snapshot::empty(node, world.dir.join(world.unique_name("replacement")));
    let new = world.cluster.copies(&disk).await?;
    world.cluster.signal(node, libc::SIGSTOP);
    world.watch.borrow_mut().wiped.insert(node, world.now());
    world.cluster.start_replacements(&new)?;
    world.log(format_args!("    server {node} is frozen, and replaced"));
    turn.begin();
    let is_rebuilt = within(REBUILT_WITHIN, async || votes(&new, node).await).await;
    if is_rebuilt {
        sleep(NOTICED_WITHIN).await;
        wake(world, &new, node, is_down).await?;
    }
    new.kill(node).await?;
    world.cluster.roll_back(disk).await?;
    world.watch.borrow_mut().wiped.insert(node, world.now());
    world.note_topology_change();
    Ok(is_rebuilt)
}

async fn votes(cluster: &Cluster, node: u64) -> bool {
    !cluster.look().await.voting_replicas(node).is_empty()
}

async fn wake(world: &World, new: &Cluster, node: u64, is_down: bool) -> Outcome {
    let broken =
        |what: &str| Stop::broken(Promise::Processes, "replacement", format_args!("server {node} {what}"));
    if is_down {
        new.kill(node).await?;
        sleep(NOTICED_WITHIN).await;
    }
    world.cluster.allow_exit(node);
    world.cluster.signal(node, libc::SIGCONT);
    let has_exited = within(EXITS_WITHIN, async || world.cluster.process(node).is_none()).await;
    world.watch.borrow_mut().last_copy = Some(world.now());
    if !has_exited {
        return Err(broken("keeps running after it was replaced"));
    }
    new.kill(node).await?;
    world.cluster.start_replacements(new)?;
    let is_back = within(REBUILT_WITHIN, async || new.look().await.ready().contains(&node)).await;
    if is_back { Ok(()) } else { Err(broken("has the current data, and does not start again")) }
}

/// Kills a server this many times just after it has started.
pub(super) async fn crash_loop(turn: &Turn<'_>, pick: u32, starts: u32) -> Outcome<bool> {
    let (world, nodes) = (turn.world, turn.world.cluster.nodes());
    let (node, _faulty) = (nodes[pick as usize % nodes.len()], Faulty::new(world));
    turn.begin();
    for _ in 0..starts {
        let power = world.lock(POWER).await;
        if !world.cluster.nodes().contains(&node) {
            break;
        }
        world.cluster.kill(node).await?;
        world.cluster.start_node(node).await?;
        drop(power);
        sleep(RUNS_FOR).await;
    }
    Ok(true)
}

/// Rolls back two of three disks. The second must not vote, however often it is started. Then their volumes return.
pub(super) async fn two_histories(turn: &Turn<'_>, starts: u32) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let (3, &[witness, first, second]) = (await_whole(turn).await.replicas, &world.cluster.nodes()[..])
    else {
        return Ok(false);
    };
    let snapshot = |node| world.cluster.snapshot(&[node], world.dir.join(world.unique_name("snapshot")));
    let older = [snapshot(first)?, snapshot(second)?];
    let (_power, _faulty) = (await_witnesses(turn, world.now()).await?, Faulty::new(world));
    let volumes = unmount(world, &[first, second]).await?;
    turn.begin();
    for disk in older {
        sleep(NOTICED_WITHIN).await;
        world.cluster.roll_back(disk).await?;
    }
    // After its own restart, the witness no longer knows what the replicas had confirmed to it as their leader.
    for node in std::iter::repeat_n(second, starts as usize).chain([witness, second]) {
        sleep(RUNS_FOR).await;
        world.cluster.kill(node).await?;
        world.cluster.start_node(node).await?;
    }
    world.cluster.allow_exit(second);
    if !within(EXITS_WITHIN, async || world.cluster.process(second).is_none()).await {
        let what = format_args!("server {second} has a second history, and runs after {starts} more starts");
        return Err(Stop::broken(Promise::Replicas, "rollback", what));
    }
    world.cluster.roll_back(volumes).await?;
    world.watch.borrow_mut().last_copy = Some(world.now());
    Ok(true)
}
