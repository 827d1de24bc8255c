//! Copies of the disks that start beside the running cluster, with or without `evershard-doctor clone`.

use std::process::Command;
use std::time::Duration;

use evershard_proto::namespace::DEFAULT;

use super::moment::Moment;
use crate::checks::Promise;
use crate::explore::ctl;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::faults::hold;
use crate::explore::operations::tables::{self, Reading};
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY, connect};

const REFUSED_WITHIN: Duration = Duration::from_secs(10);
/// A server leaves this file in a data directory that it has refused.
const REFUSED: &str = "refused-copy";

/// Starts unchanged copies of one ready server, or of all. Each must exit before a replica votes.
pub(super) async fn expect_refused(turn: &Turn<'_>, pick: Option<u32>) -> Outcome<bool> {
    let world = turn.world;
    // A copy of a server that is down cannot be told from a move, so the originals stay up.
    let _power = world.lock(POWER).await;
    let ready = world.look().await.ready();
    if ready.is_empty() {
        return Ok(false);
    }
    let nodes = pick.map_or_else(|| ready.clone(), |pick| vec![ready[pick as usize % ready.len()]]);
    let snapshot = world.cluster.snapshot(&nodes, world.dir.join(world.unique_name("copies")))?;
    let copies = world.cluster.copies(&snapshot).await?;
    world.cluster.start_copies(&copies).await?;
    world.log(format_args!("    copies of servers {nodes:?} start"));
    turn.begin();
    let deadline = world.now() + REFUSED_WITHIN;
    for node in nodes {
        world.watch.borrow_mut().last_copy = Some(world.now());
        while copies.process(node).is_some()
            && copies.look().await.voting_replicas(node).is_empty()
            && world.now() < deadline
        {
            turn.wait_for(format_args!("the copy of server {node} to exit")).await;
        }
        if copies.process(node).is_some() || !snapshot.data(node).join(REFUSED).exists() {
            // A crash point has frozen the original.
            if !world.look().await.answering().contains(&node) {
                world.log(format_args!("    server {node} is silent, so its copy may have replaced it"));
                return Err(Stop::Unrecoverable);
            }
            let what = format_args!("server {node} answers, but its copy was not refused");
            return Err(Stop::broken(Promise::Processes, "copy", what));
        }
    }
    Ok(true)
}

/// Runs a staging cluster until the operation is released. It starts with the original's rows, and clears only its own.
pub(super) async fn clone_cluster(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    let topology = world.lock(TOPOLOGY).await;
    let (moment, snapshot) = Moment::capture(turn).await?;
    drop(topology);
    turn.begin();
    let (staging, id) = (world.cluster.copies(&snapshot).await?, world.unique_name("staging"));
    let peers =
        Vec::from_iter(snapshot.nodes.iter().map(|node| format!("{node}={}", staging.endpoint(*node))));
    for node in &snapshot.nodes {
        let mut command = Command::new("evershard-doctor");
        command.arg("clone").arg(snapshot.data(*node)).args([
            "--cluster-id",
            &id,
            "--peers",
            &peers.join(","),
        ]);
        let reply = ctl::run(&*world.settings.host, &mut command, &world.dir).await?;
        if !reply.is_success() {
            return Err(Stop::failed(format_args!("cannot clone server {node}: {}", reply.text())));
        }
    }
    world.cluster.start_copies(&staging).await?;
    staging.await_leaders().await.map_err(|error| Stop::failed(format_args!("in {id}, {error}")))?;
    let client = connect(&staging, &world.settings, DEFAULT).await?;
    for table in moment.expect_rows(world, &client).await? {
        table.clear().await?;
    }
    client.close().await;
    hold(turn, Duration::ZERO).await;
    tables::check_all(turn, Reading::Scan).await?;
    match staging.fallen().pop() {
        Some((node, how)) => {
            Err(Stop::broken(Promise::Processes, "clone", format_args!("server {node} of {id} {how}")))
        }
        None => Ok(true),
    }
}
