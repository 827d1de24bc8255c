//! Disks that return to a snapshot, and a new cluster at the old addresses.
//!
//! The steps that overlap a rollback run between the snapshot and the return to it. As with an unsafe recovery,
//! replacing all disks ends the operations in progress. Faults and the checkpoint target remain.

use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::moment::Moment;
use super::{save, survivors};
use crate::checks::Promise;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Change, Family, Time};
use crate::explore::operations::faults::{Faulty, hold};
use crate::explore::operations::losses::{await_whole, choose_victim};
use crate::explore::operations::placement::{Pick, current};
use crate::explore::operations::recovery::{abandon, start_over};
use crate::explore::operations::{any_reads, follow, tables};
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY};

/// Peers notice a rollback if they have seen the server write for this long after the snapshot.
const WITNESSED_FOR: Duration = Duration::from_secs(4);
/// A starting server has asked its peers after this time.
const GREETED_WITHIN: Duration = Duration::from_secs(1);
const WRITE_EVERY: Duration = Duration::from_millis(500);

/// Pushes to rows of every shard. Different rounds change different rows.
async fn write(turn: &Turn<'_>, round: u64) -> Outcome {
    let (ids, number) = tables::draw(turn.world, Family::Plain, 0, round);
    tables::write_once(turn, Family::Plain.name(), Family::Plain, Change::Push, &ids, number).await
}

/// Waits until the cluster is whole and has no fault. Returns the power lock, which keeps new ones away.
pub(super) async fn await_calm(turn: &Turn<'_>) -> OwnedMutexGuard<()> {
    loop {
        await_whole(turn).await;
        let power = turn.world.lock(POWER).await;
        if turn.world.watch.borrow().faults == 0 {
            return power;
        }
        drop(power);
        sleep(WRITE_EVERY).await;
    }
}

/// As [`await_calm`], once the peers can tell that a snapshot `taken` then is outdated.
pub(super) async fn await_witnesses(turn: &Turn<'_>, taken: Time) -> Outcome<OwnedMutexGuard<()>> {
    let world = turn.world;
    loop {
        write(turn, 0).await?;
        sleep(WRITE_EVERY).await;
        let power = await_calm(turn).await;
        if world.watch.borrow().last_fault.max(taken) + WITNESSED_FOR < world.now() {
            return Ok(power);
        }
    }
}

/// Rolls back one disk, to an earlier start if the server `restarts`. None of its current replicas may vote again.
pub(super) async fn one(turn: &Turn<'_>, pick: u32, restarts: bool) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, Pick::Nth(pick)).await else { return Ok(false) };
    let snapshot = world.cluster.snapshot(&[node], world.dir.join(world.unique_name("snapshot")))?;
    let in_snapshot = world.look().await.voting_replicas(node);
    if restarts {
        let (_power, _faulty) = (world.lock(POWER).await, Faulty::new(world));
        world.cluster.kill(node).await?;
        world.cluster.start_node(node).await?;
    }
    let taken = world.now();
    hold(turn, Duration::ZERO).await;
    let (power, before) = (await_witnesses(turn, taken).await?, world.now());
    let old = world.look().await.voting_replicas(node);
    let faulty = Faulty::new(world);
    world.cluster.roll_back(snapshot).await?;
    world.log(format_args!("    server {node} is rolled back, with its replicas {old:?}"));
    // A replica that has left its group since the snapshot is not rebuilt. Until it is deleted, it answers "any" with old rows.
    if in_snapshot.iter().all(|replica| old.contains(replica)) {
        world.watch.borrow_mut().wiped.insert(node, before);
    }
    world.note_topology_change();
    drop(faulty);
    let greeting = async {
        sleep(GREETED_WITHIN).await;
        drop(power);
        Ok(world.look().await)
    };
    let (first, ()) = tokio::try_join!(greeting, any_reads::check_rebuilt(world, node))?;
    let voting = [first, world.look().await].map(|look| look.voting_replicas(node)).concat();
    if let Some(replica) = voting.iter().find(|replica| old.contains(replica)) {
        let what = format_args!("replica {replica} votes from the rolled-back disk of server {node}");
        return Err(Stop::broken(Promise::Replicas, "rollback", what));
    }
    Ok(true)
}

/// Rolls back all disks. If it `saves`, both histories get a checkpoint, and a copy follows one after the other.
pub(super) async fn all(turn: &Turn<'_>, saves: bool) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let early = survivors::open(world, "early").await?;
    if saves {
        // Both histories then have the table, and write deltas.
        write(turn, 2).await?;
        save(turn).await?;
    }
    let (moment, snapshot) = Moment::capture(turn).await?;
    hold(turn, Duration::ZERO).await;
    if saves {
        write(turn, 0).await?;
        save(turn).await?;
    }
    // The rollback loses a push of the first client, the session of the second, and the table of the third.
    survivors::add(&early, 0).await?;
    let old = [early, survivors::open(world, "early").await?, survivors::open(world, "late").await?];
    let (power, faulty) = (world.lock(POWER).await, Faulty::new(world));
    abandon(world, moment.time).await?;
    world.cluster.roll_back(snapshot).await?;
    world.log("    all servers are rolled back");
    drop((faulty, power));
    world.reconnect().await?;
    moment.expect_rows(world, &world.client()).await?;
    survivors::check(world, &old).await?;
    start_over(turn, moment.time).await?;
    if saves {
        follow::catch_up(turn, false, None).await?;
        write(turn, 1).await?;
        save(turn).await?;
        follow::catch_up(turn, false, None).await?;
    }
    Ok(true)
}

/// Replaces the cluster with an empty one of the latest version. Later steps can restore the old one's checkpoints.
pub(super) async fn redeploy(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let (old, replicas) = (survivors::open(world, "early").await?, current(turn).await.replicas);
    let (power, faulty) = (world.lock(POWER).await, Faulty::new(world));
    world.redeployed.update(|first| first.or(Some(world.now())));
    abandon(world, Time::ZERO).await?;
    for node in world.cluster.nodes() {
        world.cluster.wipe(node).await?;
    }
    for node in world.cluster.nodes() {
        world.cluster.start_node(node).await?;
    }
    drop((faulty, power));
    world.cluster.init(world.setup.shards, replicas, None).await?;
    turn.begin();
    world.reconnect().await?;
    survivors::check(world, &[old]).await?;
    start_over(turn, Time::ZERO).await?;
    Ok(true)
}
