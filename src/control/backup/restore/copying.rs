//! Spreads the rows of a table restore over the nodes, which read them and put them into the shards' logs.
//!
//! A *share* is some tables of one shard of the checkpoint. The driving node moves a share itself if its node fails, and all
//! shares below cluster version 9.

use evershard_node::error::RequestError;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{GroupPlacement, MoveRows, NodeAddress, RestoreCheckpointEvent, RestoreProgress};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::context::{Context, Order};
use super::moved_rows::Moved;
use super::per_node;
use super::row_mover::move_share;

/// Copies each table of `old` to the table at its position in `new`, and returns what went, in that order.
pub(super) async fn copy_tables(
    context: &Context,
    order: Order<'_>,
    (old, new): (&[u32], &[u32]),
    groups: &[GroupPlacement],
) -> Result<Vec<Moved>, RequestError> {
    let (nodes, sources) = (helpers(context).await, &order.plan.content.shards);
    // Enough shares to fill every node's slots.
    let per_source = (per_node::AT_ONCE * nodes.len().max(1)).div_ceil(sources.len().max(1));
    let size = old.len().div_ceil(per_source).max(1);
    let copy = Copying {
        context,
        order,
        progress: Mutex::new(RestoreProgress { shards: sources.len() as u32, ..RestoreProgress::default() }),
        own_slots: Semaphore::new(per_node::AT_ONCE),
    };
    let mut moves = Vec::new();
    for (chunk, (old, new)) in old.chunks(size).zip(new.chunks(size)).enumerate() {
        for source in sources {
            let share = MoveRows {
                old_tables: old.to_vec(),
                new_tables: new.to_vec(),
                first_key: source.first_key,
                last_key: source.last_key,
                groups: groups.iter().map(|group| group.group).collect(),
                range_ends: groups.iter().map(|group| group.range_end).collect(),
            };
            let node = nodes.get(moves.len() % nodes.len().max(1));
            moves.push((vec![node.map_or(0, |node| node.id)], copy.share(node, share, chunk * size)));
        }
    }
    let mut sums = vec![Moved::default(); old.len()];
    for (first, moved) in per_node::run(moves).await? {
        sums[first..].iter_mut().zip(&moved).for_each(|(sum, part)| sum.merge(part));
    }
    Ok(sums)
}

/// The nodes that can take a share. None if this node should do all.
async fn helpers(context: &Context) -> Vec<NodeAddress> {
    let state = context.view.meta_state();
    if state.nodes.len() == 1 {
        return Vec::new();
    }
    let answering = context.filler.answering_nodes().await;
    state.nodes.iter().filter(|node| answering.contains(&node.id)).cloned().collect()
}

struct Copying<'a> {
    context: &'a Context,
    order: Order<'a>,
    progress: Mutex<RestoreProgress>,
    own_slots: Semaphore,
}

impl Copying<'_> {
    /// Returns `first`, the position of the share's first table, with what went.
    async fn share(
        &self,
        node: Option<&NodeAddress>,
        share: MoveRows,
        first: usize,
    ) -> Result<(usize, Vec<Moved>), RequestError> {
        let Order { request, target, plan, events, .. } = self.order;
        let counted = Mutex::new((0, 0));
        let tell = |rows: u64, bytes: u64| {
            let (mut counted, mut all) = (counted.lock(), self.progress.lock());
            all.rows += rows.saturating_sub(counted.0);
            all.bytes += bytes.saturating_sub(counted.1);
            *counted = (rows.max(counted.0), bytes.max(counted.1));
            // A slow caller misses some.
            let _ = events.try_send(Ok(RestoreCheckpointEvent { event: Some(Event::Progress(*all)) }));
        };
        if let Some(node) = node {
            match self.context.filler.move_on(node.address.clone(), (plan, request), &share, &tell).await {
                Ok(moved) => return Ok((first, moved)),
                Err(error) => {
                    tracing::warn!(node = node.id, %error, "taking over a node's share of a restore")
                }
            }
        }
        let _slot = self.own_slots.acquire().await;
        Ok((first, move_share(&self.context.proposer, (target, &plan.content), &share, &tell).await?))
    }
}
