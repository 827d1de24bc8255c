//! What the scripts have in common: nodes by their place in the world, cut off and left behind.
//!
//! Not here: what happens to them (the tests), the nodes themselves (`support`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evershard_raft::transport::{Body, FrameKind, Lane, Target};
use evershard_raft::{LogPosition, Runtime, StateMachine};
use evershard_test_runtime::SimRuntime;

use crate::support::adder::Adder;
use crate::support::adder_world::World;
use crate::support::cluster::padded;
use crate::support::sim_net::now;
use crate::support::world::{GROUP, Live, peer, replica};

/// Draw what a script leaves open.
pub(crate) const SEEDS: Range<u64> = 1..5;
/// Nothing that should happen takes this long, in simulated time.
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a scenario on three nodes, once a seed, lets all agree after it, and fails when most seeds did not come to the moment that
/// it is about.
pub(crate) fn assert_reached(moment: &str, scenario: impl AsyncFn(&mut World) -> bool) {
    let reached = SEEDS.filter(|seed| {
        SimRuntime::with_seed(*seed).block_on(async {
            let mut world = World::new(*seed);
            world.start_all().await;
            let is_reached = scenario(&mut world).await;
            world.settle().await;
            is_reached
        })
    });
    let reached = reached.count();
    assert!(reached > SEEDS.count() / 2, "{moment}: in {reached} runs only");
}

/// What runs on a node.
pub(crate) fn live(world: &World, number: usize) -> &Live<Adder> {
    world.nodes[number].live.as_ref().expect("it runs")
}

pub(crate) fn is_acknowledged(world: &World, number: u64) -> bool {
    world.oracle.lock().acknowledged.contains(&number)
}

/// Waits for something, asking often.
pub(crate) async fn until(world: &World, what: &str, mut happened: impl FnMut() -> bool) {
    let deadline = now() + PATIENCE;
    while !happened() {
        assert!(now() < deadline, "never: {what}; {:?}", world.report());
        SimRuntime::sleep(Duration::from_micros(500)).await;
    }
}

/// Waits until everybody has applied all there is.
pub(crate) async fn quiet(world: &World) {
    until(world, "all have the same", || {
        let ends: Vec<_> = world
            .live()
            .map(|(_, live)| live.group.status())
            .map(|status| (status.last_index, status.applied.map(|at| at.index)))
            .collect();
        ends.iter().all(|end| end.0.is_some() && end.0 == end.1 && *end == ends[0])
    })
    .await;
}

/// The leader, when all have what it has. Its first proposals are numbered from `first` on.
pub(crate) async fn quiet_leader(world: &World, first: u64) -> usize {
    let leader = world.settled_leader(first).await;
    quiet(world).await;
    leader
}

/// Proposes to this node, whoever leads.
pub(crate) fn propose_to(world: &World, node: usize, number: u64) {
    let live = live(world, node);
    let Ok(answer) = live.group.propose(padded(number, 200)) else { return };
    let (oracle, machine) = (Arc::clone(&world.oracle), Arc::clone(&live.machine));
    drop(SimRuntime::spawn(async move {
        if answer.await.is_ok() {
            let applied = machine.index_of(number).expect("an acknowledged command was applied");
            oracle.lock().acknowledge(number, applied);
        }
    }));
}

/// Cuts a node off from all others.
pub(crate) fn isolate(world: &World, number: usize) {
    let id = world.nodes[number].id;
    for other in world.nodes.iter().filter(|node| node.id != id) {
        world.net.part(id, other.id);
    }
}

/// Who leads and serves, beside one.
pub(crate) fn leader_beside(world: &World, alone: usize) -> Option<usize> {
    let serves = |number: &usize| {
        let live = world.nodes[*number].live.as_ref();
        live.is_some_and(|live| live.group.serving_lease().is_ok())
    };
    (0..world.nodes.len()).find(|number| *number != alone && serves(number))
}

/// Has numbers acknowledged by whoever leads beside one.
pub(crate) async fn go_on(world: &World, alone: usize, numbers: Range<u64>) {
    let deadline = now() + PATIENCE;
    for number in numbers {
        while !is_acknowledged(world, number) {
            assert!(now() < deadline, "nobody takes {number}: {:?}", world.report());
            if let Some(leader) = leader_beside(world, alone) {
                propose_to(world, leader, number);
            }
            SimRuntime::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Cuts a node off, has `meanwhile` done to it, and the others go on (with numbers from `first`) until the log that it lacks is purged:
/// only a snapshot brings it back.
pub(crate) async fn leave_behind(world: &World, alone: usize, first: u64, meanwhile: impl FnOnce()) {
    let end = live(world, alone).group.status().last_index.expect("entries");
    isolate(world, alone);
    meanwhile();
    go_on(world, alone, first..first + 30).await;
    let id = world.nodes[alone].id;
    let others: Vec<_> = world.live().filter(|(node, _)| node.id != id).map(|(_, live)| live).collect();
    let deadline = now() + PATIENCE;
    while others.iter().any(|other| other.group.status().purged < Some(end + 2)) {
        assert!(now() < deadline, "the log is not purged: {:?}", world.report());
        for other in &others {
            if other.machine.flush(other.group.log().durable_index()) {
                other.group.flushed();
            }
        }
        SimRuntime::sleep(Duration::from_millis(20)).await;
    }
}

/// Where the snapshot ends that a node would be sent which was left behind.
pub(crate) fn snapshot_end(world: &World, alone: usize) -> LogPosition {
    let leader = leader_beside(world, alone).expect("one leads");
    live(world, leader).machine.snapshot_mark().position.expect("it was flushed")
}

/// The beginning of the frame of a vote, a transfer or an append (version 1).
pub(crate) fn vote_of(term: u64, replica: u64, is_committed: bool) -> Vec<u8> {
    let mut body = vec![1];
    body.extend_from_slice(&term.to_le_bytes());
    body.extend_from_slice(&replica.to_le_bytes());
    body.push(u8::from(is_committed));
    body
}

/// Asks a node in another's name, until it answers.
pub(crate) async fn ask(world: &World, (from, to): (usize, usize), kind: FrameKind, body: Vec<u8>) -> Bytes {
    let (from, to) = (world.nodes[from].id, world.nodes[to].id);
    let target = Target { peer: peer(to), group: GROUP, replica: replica(to) };
    let (transport, body) = (world.net.transport(from), Bytes::from(body));
    for _ in 0..100 {
        if let Ok(answer) = transport.call(&target, Lane::Control, kind, Body::ready(body.clone())).await {
            return answer;
        }
    }
    panic!("node {to} does not answer");
}

/// Appends a log id that is present to a frame.
pub(crate) fn put_log_id(body: &mut Vec<u8>, at: LogPosition) {
    body.push(1);
    body.extend([at.term, at.leader, at.index].into_iter().flat_map(u64::to_le_bytes));
}

/// The last entry in a node's log.
pub(crate) fn log_end(world: &World, number: usize) -> LogPosition {
    let last = live(world, number).group.log().state().last.expect("entries");
    LogPosition { term: last.term, leader: last.leader, index: last.index }
}
