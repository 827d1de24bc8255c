//! The loss of all disks but one, and the unsafe recovery from it.
//!
//! The survivor may lack anything that happened since all replicas were last current, except a change of the nodes. The loss
//! ends the operations in progress. Afterwards the cluster must serve what it lists. Tables and jobs that may have been
//! rolled back are then removed, and the other tables must have every write from before.

use std::time::Duration;

use evershard::{ErrorKind, definition};
use evershard_proto::v1::Quota;
use tokio_util::sync::CancellationToken;

use super::backups::remove_job;
use super::faults::{Faulty, hold};
use super::losses::await_whole;
use super::placement::current;
use super::tables::{self, Reading};
use super::{audit, tenants, unattended};
use crate::cluster::Look;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Family, Rows, Time};
use crate::explore::placement::hosts;
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY, World};
use crate::fault::Fault;
use crate::strike::Strike;

/// With `lags`, the survivor is cut off from the other servers, or from one leader, until the operation is released.
pub(crate) async fn unsafe_recover(turn: &Turn<'_>, pick: u32, lags: bool) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let (all, mut placement) = (world.cluster.nodes(), current(turn).await);
    // Where every server hosts every shard, no replica can have moved.
    let is_everywhere = all.len() == placement.replicas as usize && placement.running.is_empty();
    if !is_everywhere || world.watch.borrow().synced < world.watch.borrow().last_topology_change {
        placement = await_whole(turn).await;
        world.note_topology_change();
    }
    let knows_topology = async || {
        let look = world.look().await;
        let watch = world.watch.borrow();
        (watch.synced > watch.last_topology_change)
            .then_some(look)
            .ok_or("replicas to learn the topology".to_owned())
    };
    let look = turn.until(knows_topology).await;
    let mut able: Vec<u64> = all.iter().copied().filter(|node| hosts_all(&look, *node)).collect();
    // With two replicas, the one that is left is not a majority either.
    if able.is_empty() || placement.replicas < 2 {
        return Ok(false);
    }
    let first = pick as usize % able.len();
    able.rotate_left(first);
    // Cut from one shard's leader only, the survivor learns of tables that its replica of the shard lacks.
    let is_apart = |node: &u64| Some(*node) != look.meta_leader();
    let leader = look.shards().iter().filter_map(|shard| look.leader(shard.shard)).find(is_apart);
    let beside = able.iter().copied().filter(is_apart).find(|node| Some(*node) != leader);
    let bridge = leader.zip(beside).filter(|_| lags && !pick.is_multiple_of(3));
    let any = able.iter().copied().find(|node| look.lags(*node)).unwrap_or(able[0]);
    let survivor = bridge.map_or(any, |(_, beside)| beside);
    let lost: Vec<u64> = all.iter().copied().filter(|node| *node != survivor).collect();

    let faulty = Faulty::new(world);
    let cut = match bridge {
        Some((leader, _)) => Some(Strike::between(&world.cluster, leader, survivor)),
        None if lags => Some(Strike::hit(&world.cluster, Fault::Partition, 0, survivor, &look).await?),
        None => None,
    };
    if lags {
        hold(turn, Duration::ZERO).await;
    }
    // A spare server may have taken over from the one that was cut off, which then has nothing to recover.
    let may_be_replaced = lags && all.len() > placement.replicas as usize;
    if may_be_replaced && !hosts_all(&world.look().await, survivor) {
        if let Some(cut) = cut {
            cut.end(&world.cluster, &world.client()).await?;
        }
        return Ok(false);
    }
    let power = world.lock(POWER).await;
    let synced = world.watch.borrow().synced;
    world.log(format_args!("    server {survivor} survives; it was current at {synced:.2?}"));
    world.majority.borrow().cancel();
    for node in &lost {
        world.cluster.kill(*node).await?;
    }
    let routing = placement.routing.unwrap_or_default();
    abandon(world, synced).await?;
    for node in &lost {
        world.cluster.wipe(*node).await?;
    }
    drop((faulty, power));
    turn.begin();
    recover(turn, survivor, &lost, &routing.cluster_id).await?;
    // What the cut held back arrives now, when its senders are fenced.
    if let Some(cut) = cut {
        cut.end(&world.cluster, &world.client()).await?;
    }
    let power = world.lock(POWER).await;
    for node in lost {
        world.cluster.start_node(node).await?;
    }
    drop(power);
    world.reconnect().await?;
    start_over(turn, synced).await?;
    Ok(true)
}

/// Ends the operations in progress and their clients. Whatever happened after `since` may be lost.
pub(super) async fn abandon(world: &World, since: Time) -> Outcome {
    world.majority.borrow().cancel();
    world.era.update(|era| era + 1);
    world.model.borrow_mut().may_lose(since);
    tenants::check(world)?;
    world.tenants.borrow_mut().retire();
    world.client().close().await;
    Ok(())
}

fn hosts_all(look: &Look, node: u64) -> bool {
    look.votes_in_meta(node) && look.shards().iter().all(|shard| hosts(shard, node))
}

async fn recover(turn: &Turn<'_>, survivor: u64, lost: &[u64], cluster_id: &str) -> Outcome {
    let url = turn.world.cluster.endpoint(survivor);
    let names = lost.iter().map(u64::to_string).collect::<Vec<String>>().join(",");
    let words = ["--survivor", &url, "--lost-nodes", &names, "--cluster-id", cluster_id, "--yes"];
    loop {
        let reply = turn.world.ctl(&[&["cluster", "unsafe-recover"][..], &words].concat()).await?;
        if reply.is_success() {
            return Ok(());
        }
        if reply.text().contains("restore a checkpoint with --force") {
            turn.world.log(reply.text());
            return Err(Stop::Unrecoverable);
        }
        turn.wait_for(format_args!("the recovery: {}", reply.text())).await;
    }
}

/// Checks what the cluster has now, removes what the model cannot know, and lets operations start again.
pub(super) async fn start_over(turn: &Turn<'_>, synced: Time) -> Outcome {
    let (world, client) = (turn.world, turn.world.client());
    // A restore of the cluster that is still in progress makes this wait.
    client.create_table(definition::sparse("recovered", 1, None)).await?;
    client.drop_table("recovered").await?;
    unattended::reset_schedule(turn).await?;
    // A quota that was reached keeps the cluster from reporting healthy.
    for namespace in turn.until(async || world.cluster.namespaces().await).await {
        tenants::limits::set_quota(turn, Quota { namespace, ..Quota::default() }).await;
    }
    for namespace in audit::expect_served(turn).await? {
        let tenant = world.connect_to(&namespace).await?;
        turn.until(async || tenants::limits::drop_all(&tenant).await.map_err(|error| error.to_string()))
            .await;
    }
    turn.progress();
    let names = world.model.borrow().names();
    world.cached_rows.take();
    for name in names {
        let has_trained = world.model.borrow_mut().trained.remove(&name).is_some_and(|until| until >= synced);
        if has_trained || world.model.borrow().changed_since(&name, synced) {
            world.handles.borrow_mut().remove(&name);
            world.model.borrow_mut().begin_change(&name, None, world.now());
            remove_job(world, &name).await?;
            if let Some(error) =
                client.drop_table(&name).await.err().filter(|it| it.kind() != ErrorKind::UnknownTable)
            {
                return Err(error.into());
            }
            world.model.borrow_mut().end_change(&name, world.now());
            turn.progress();
        } else if let Some(handle) = world.handle(&name) {
            tables::reopen(turn, &name, handle.number()).await;
        }
    }
    tables::ensure(world, Family::Bulk.name(), Family::Bulk, Rows::new(Family::Bulk).into()).await?;
    tables::apply_cap(world, synced);
    turn.waiting_for.replace("the rows of the survivor".to_owned());
    tables::check_all(turn, Reading::Scan).await?;
    world.note_topology_change();
    world.majority.replace(CancellationToken::new());
    Ok(())
}
