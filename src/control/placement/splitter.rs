//! Claims the splits of the shards that this node leads, and cleans up after failed ones. `attempt` has the protocol.
//!
//! An unsafe recovery can leave a half that serves with only an incomplete replica. That replica's node still has the
//! parent, and fills the half from it in the same way.

mod attempt;
mod halves;

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::moves::is_changing;
use evershard_meta::splits::{has_failed, turns};
use evershard_meta::state::find_group;
use evershard_model::KeyRange;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::{MetaView, Replicas, ShardReplica};
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{ClaimSplit, MetaState};
use evershard_shard::SplitSource;
use evershard_shard::state::LAST_ROUND;
use halves::{Halves, PROPOSE_WITHIN, failed, propose_once};
use tokio_util::sync::CancellationToken;

const TICK: Duration = Duration::from_millis(200);
const REFILL_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(1);

/// Carries out the splits of the shards that this node leads.
#[derive(new)]
pub(super) struct Splitter {
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl Splitter {
    /// Runs until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) {
        let all =
            async { tokio::join!(self.split_in_turn(&stop), self.thaw_failed(&stop), self.refill(&stop)) };
        stop.run_until_cancelled(all).await;
    }

    async fn split_in_turn(&self, stop: &CancellationToken) {
        let (mut attempt, mut pause, mut retry_at) = (0, TICK, Instant::now());
        while sleep_unless(stop, TICK).await {
            let Some(parent) = self.next_parent() else {
                (pause, retry_at) = (TICK, Instant::now());
                continue;
            };
            // Only a new claim lets a frozen shard thaw.
            let is_moving = find_group(&self.view.meta_state(), parent.listed.group).is_some_and(is_changing);
            let is_due = (Instant::now() >= retry_at && !is_moving) || parent.machine.is_paused();
            let Some(term) = parent.raft.leading_term().ok().filter(|_| is_due) else { continue };
            attempt += 1;
            let claim = ClaimSplit { group: parent.listed.group, term, attempt };
            if let Err(error) = self.split(&parent, claim).await {
                tracing::warn!(shard = parent.listed.shard, %error, "an attempt to split failed");
                pause = (2 * pause).min(RETRY_PAUSE_MAX);
                retry_at = Instant::now() + pause;
            }
        }
    }

    /// The shard on this node whose turn it is. A replica that has moved away can still be here, so one that leads comes first.
    fn next_parent(&self) -> Option<Arc<ShardReplica>> {
        let here =
            turns(&self.view.meta_state()).into_iter().filter_map(|group| self.replicas.shard(group).ok());
        here.min_by_key(|parent| !parent.raft.leadership().is_self)
    }

    async fn thaw_failed(&self, stop: &CancellationToken) {
        while sleep_unless(stop, TICK).await {
            for parent in self.replicas.shards_where(|replica| replica.machine.is_paused()) {
                let (group, low) = (parent.listed.group, parent.machine.frozen_for());
                if low != 0
                    && parent.raft.leadership().is_self
                    && has_failed(&self.view.meta_state(), group, low)
                    && let Err(error) = propose_once(&self.proposer, group, Step::Thaw(low)).await
                {
                    tracing::warn!(group, %error, "a shard is still frozen after a failed split");
                }
            }
        }
    }

    /// Fills the halves that serve although their leader lacks rows.
    async fn refill(&self, stop: &CancellationToken) {
        while sleep_unless(stop, REFILL_PAUSE).await {
            let state = self.view.meta_state();
            for half in
                self.replicas.shards_where(|half| half.raft.leadership().is_ready && !half.is_complete())
            {
                let group = half.listed.group;
                let Some(parent) = self.replicas.complete_ancestor(&state, group) else { continue };
                tracing::warn!(
                    group,
                    from = parent.listed.group,
                    "copying rows from a split shard into one of its halves"
                );
                let keys = KeyRange { start: half.listed.range_start, end: half.listed.range_end };
                let mut halves = Halves::new(&self.proposer, vec![(group, keys)]);
                halves.round = half.machine.lock_state().metadata.filled_round;
                let (_source, everything) = SplitSource::begin(&parent.machine);
                let metadata = everything.state.clone();
                let filled = async {
                    halves.send(everything).await?;
                    halves.send_state(LAST_ROUND, &metadata).await
                };
                if let Err(error) = filled.await {
                    tracing::warn!(group, %error, "cannot copy rows into a half of a split shard; retrying");
                }
            }
        }
    }

    async fn split(&self, parent: &ShardReplica, claim: ClaimSplit) -> Result<(), RequestError> {
        let deadline = Instant::now() + PROPOSE_WITHIN;
        self.proposer.change_placement(Change::ClaimSplit(claim), deadline).await?;
        let claimed = |state: &MetaState| {
            let split = state.pending_splits.iter().find(|split| split.claim == Some(claim))?;
            Some((split.low, find_group(state, split.low)?.range_end))
        };
        self.view.wait_for_meta(deadline, |state| claimed(state).is_some()).await;
        let (low, middle) = claimed(&self.view.meta_state())
            .ok_or_else(|| failed("a newer attempt has taken over the split"))?;
        fail::fail_point!("split::after_claim");
        let (start, end) = (parent.listed.range_start, parent.listed.range_end);
        let halves =
            vec![(low, KeyRange { start, end: middle }), (low + 1, KeyRange { start: middle + 1, end })];
        let halves = Halves::new(&self.proposer, halves);
        let loss = async {
            while claimed(&self.view.meta_state()).is_some() && parent.raft.leadership().term == claim.term {
                tokio::time::sleep(TICK).await;
            }
            failed("it was cancelled, or the shard has another leader")
        };
        attempt::split((&self.view, &self.proposer), (parent, claim.term), halves, loss).await?;
        self.view.wait_for_meta(Instant::now() + PROPOSE_WITHIN, |state| claimed(state).is_none()).await;
        Ok(())
    }
}
