//! Cutting all shards at one moment: writers asked, all jobs held, a cut proposed to every shard, and jobs let go.
//!
//! Invariants:
//! - jobs are held from before the first cut is proposed until the last is committed, and a quorum confirms after that that this node
//!   leads still, in the term in which it began to hold: what holds them is the leader's memory (`holds`);
//! - a moment in which a worker came, went or went on all the same, or in which a table was filled, is thrown away, and another is
//!   looked for: what was cut in it may not belong together. So is one in which another node led the meta group;
//! - nothing builds upon a cut from before an unsafe recovery: what comes after it may have the numbers of entries that were lost;
//! - workers are held for what must be done while they are, and for nothing else: a replica that writes hears later that its cut is
//!   committed (a follower with the next message of its leader), and is waited for when workers train again.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::{Content, History, ShardEntry};
use evershard_meta::state::{find_group, serving};
use evershard_meta::table_restore::name_of;
use evershard_meta::{forgettings, handover, local_state, namespaces};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::{PeerClients, RecoveryEpoch};
use evershard_node::replica::MetaView;
use evershard_process::now_ms;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{
    CreateCheckpointRequest, ErrorKind, GroupPlacement, MetaState, MetaTable, ShardCut, WritePartRequest,
};
use evershard_shard::checkpoint::{builds_upon, to_merge};
use evershard_storage::mutants::Mutant;
use futures_util::future::try_join_all;

use super::chains::Chains;
use super::content::Times;
use super::turn::Turn;
use super::writer::Writer;
use crate::backup::lineage::{chain_of, horizon, is_splitting, split_of};
use crate::job::{Held, Holds, MirrorFinder, places};

/// For workers to end their step, when nobody says.
const HOLD_WITHIN: Duration = Duration::from_mins(1);
/// For the shards to commit their cuts, while workers are held; and then for the replicas that write to apply them.
const CUT_WITHIN: Duration = Duration::from_secs(10);
/// For this node to lead the meta group again. When another keeps it, that one is to be asked, and whoever waits here is to know.
const LED_AGAIN_WITHIN: Duration = Duration::from_secs(20);
/// Between two moments: workers that start come one after another.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// At most this part of the shards merges links in one checkpoint.
const MERGING_PART: usize = 8;

const SPLIT: &str = "a shard was being split or moved";
const ANOTHER: &str = "another checkpoint was being cut";
/// Whoever led in between knew of no hold, and told workers to go on.
const LED_ELSEWHERE: &str = "another node led the meta group meanwhile";

/// A shard, cut.
pub(super) struct Cut {
    pub(super) placement: GroupPlacement,
    /// The cut that the part builds upon.
    pub(super) above: Option<u64>,
    /// The chain that ends there, if the part builds upon one.
    pub(super) chain: Option<ShardEntry>,
    pub(super) index: u64,
    pub(super) node: u64,
}

/// All shards, cut at one moment.
pub(super) struct Moment {
    /// The scope's view of the meta group's state then.
    pub(super) state: Arc<MetaState>,
    /// The tables that every shard had before its cut.
    pub(super) served: Vec<u32>,
    /// Of which recovery epoch all of it is.
    pub(super) recovery_epoch: u64,
    pub(super) cuts: Vec<Cut>,
    pub(super) writers: Vec<Writer>,
    pub(super) times: Times,
    /// When the jobs stood still, in milliseconds since 1970.
    pub(super) at_ms: u64,
    pub(super) history: History,
    /// The records of forgotten ids whose rows were removed before the first cut.
    pub(super) forgotten: BTreeSet<u64>,
}

/// Why there was no moment.
enum Missed {
    /// The cluster changed: another moment will do.
    Changed(&'static str),
    /// A shard no longer remembers what was removed since the checkpoint before: a base will do.
    Forgotten,
    /// Other checkpoints took all turns while this one waited for its workers.
    TurnLost,
    Failed(RequestError),
}

impl From<RequestError> for Missed {
    fn from(error: RequestError) -> Self {
        Missed::Failed(error)
    }
}

fn is_restoring(state: &MetaState) -> bool {
    state.tables.iter().any(|table| table.restoring > 0)
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Cuts all shards at one moment.
#[derive(new)]
pub(crate) struct Cutter {
    peers: Arc<PeerClients>,
    recovery: RecoveryEpoch,
    holds: Holds,
    mirrors: Arc<MirrorFinder>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    #[new(default)]
    chains: Chains,
}

impl Cutter {
    /// Waits until the jobs are held, and the mirrors of those without workers are stored.
    async fn await_jobs(
        &self,
        scope: &Scope,
        held: &Held,
        deadline: Instant,
    ) -> Result<Arc<MetaState>, String> {
        let mut awaited = Vec::new();
        loop {
            let state = self.holds.wait_until_held(&self.view, held, deadline).await?;
            let stranded = namespaces::jobs(&state, scope).filter(|job| local_state::has_orphan(job));
            let new = Vec::from_iter(stranded.map(|job| job.number).filter(|job| !awaited.contains(job)));
            if new.is_empty() {
                return Ok(state);
            }
            self.mirrors.await_stored(&new).await;
            awaited.extend(new);
        }
    }

    /// Cuts all shards at a moment at which every job stands between two steps, looking for one for as long as the request lets it.
    ///
    /// # Errors
    /// UNAVAILABLE when no such moment came in time, or when shards do not answer; NOT_LEADER when another node goes on leading the meta
    /// group; what [`Writer::begin`] says.
    pub(super) async fn cut_at_one_moment(
        &self,
        scope: &Scope,
        request: &CreateCheckpointRequest,
        mut before: Option<&Content>,
        turn: &mut Turn<'_>,
    ) -> Result<Moment, RequestError> {
        let within = match request.hold_within_ms {
            0 => HOLD_WITHIN,
            millis => Duration::from_millis(millis.into()),
        };
        let asked_at = Instant::now();
        let mut deadline = asked_at + within;
        loop {
            deadline += turn.take().await;
            let placed = self.view.meta_state();
            let changed = match self.look_for_a_moment(scope, request, before, turn, (asked_at, within)).await
            {
                Ok(moment) => return Ok(moment),
                Err(Missed::TurnLost) => continue,
                Err(Missed::Failed(error)) if self.is_due_to_placement(&placed, &error) => SPLIT,
                Err(Missed::Failed(error))
                    if error.kind() == ErrorKind::Exhausted && !Mutant::CheckpointsUnqueued.is_on() =>
                {
                    "a shard was busy with other scans"
                }
                Err(Missed::Failed(error)) => return Err(error),
                Err(Missed::Changed(what)) => what,
                Err(Missed::Forgotten) => {
                    before = None;
                    self.chains.forget();
                    "a shard no longer tracks all changes since the previous checkpoint"
                }
            };
            if Instant::now() + LOOK_AGAIN >= deadline {
                let what = format!(
                    "cannot take a consistent cut of all shards within {within:?}: {changed}; try again"
                );
                return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
            }
            tracing::info!(name = request.name, changed, "retrying the checkpoint's cut");
            tokio::time::sleep(LOOK_AGAIN).await;
            self.lead_again(deadline.min(Instant::now() + LED_AGAIN_WITHIN)).await?;
        }
    }

    /// A group refuses cuts while a split has frozen it, and is removed afterwards. A move removes a replica that may have
    /// agreed to write since `before`.
    fn is_due_to_placement(&self, before: &MetaState, error: &RequestError) -> bool {
        let (state, group) = (self.view.meta_state(), error.0.group);
        let has_moved = find_group(before, group) != find_group(&state, group);
        matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::UnknownGroup)
            && (has_moved || is_splitting(&state, group) || split_of(&state, group).is_some())
    }

    /// Waits until this node leads the meta group, as it did before.
    async fn lead_again(&self, deadline: Instant) -> Result<(), RequestError> {
        loop {
            match self.view.leading_meta() {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() + LOOK_AGAIN >= deadline => return Err(error),
                Err(_) => tokio::time::sleep(LOOK_AGAIN).await,
            }
        }
    }

    async fn look_for_a_moment(
        &self,
        scope: &Scope,
        request: &CreateCheckpointRequest,
        before: Option<&Content>,
        turn: &mut Turn<'_>,
        (asked_at, within): (Instant, Duration),
    ) -> Result<Moment, Missed> {
        if self.holds.is_held(scope) {
            // No replica need be asked for nothing.
            return Err(Missed::Changed(ANOTHER));
        }
        let state = Arc::new(namespaces::view(&self.view.meta_state(), scope));
        if state.restore.as_ref().is_some_and(|restore| restore.committed) || is_restoring(&state) {
            // It may take hours.
            let what = "a checkpoint is being restored: try again";
            return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon().into());
        }
        if handover::is_pending(&state, &Scope::all()) {
            return Err(Missed::Changed("a table was being replaced"));
        }
        let wanted: Vec<&GroupPlacement> = serving(&state).collect();
        let checkpoint = super::repeated::cut_id(request);
        let recovery_epoch = self.recovery.get();
        let before = before.filter(|before| before.recovery_epoch == recovery_epoch);
        let chains: Vec<_> =
            wanted.iter().map(|group| (*group, before.and_then(|it| chain_of(&state, it, group)))).collect();
        let merging = merging(&chains);
        let asked = chains.iter().map(|(group, chain)| {
            let merged = chain.as_ref().filter(|_| merging.contains(&group.group));
            let ask = WritePartRequest {
                cluster_id: state.cluster_id.clone(),
                cluster_version: state.cluster_version,
                group: group.group,
                checkpoint,
                url: request.url.clone(),
                name: request.name.clone(),
                namespace: scope.to_string(),
                only: scope.only().into_iter().flatten().cloned().collect(),
                above: builds_upon(chain.as_ref(), Some(0)).unwrap_or(0),
                merge: merged.and_then(merge_order).unwrap_or_default().into(),
                parent: chain.as_ref().and_then(|chain| chain.ancestry().latest()),
            };
            Writer::begin(&self.view, &self.peers, &state, group, ask)
        });
        let mut writers = try_join_all(asked).await?;

        let term = self.view.leading_meta().map_err(|_| Missed::Changed(LED_ELSEWHERE))?;

        let held = self.holds.begin(scope, &request.name).ok_or(Missed::Changed(ANOTHER))?;
        // Workers have all of their time, however long replicas took to open the target.
        let workers = self.await_jobs(scope, &held, Instant::now() + within);
        let held_state = turn.lend_during(workers).await.map_err(|missing| {
            if self.view.leading_meta().ok() != Some(term) {
                return Missed::Changed(LED_ELSEWHERE);
            }
            let what = format!("timed out pausing the jobs for the checkpoint: {missing}");
            Missed::Failed(RequestError::new(ErrorKind::Unavailable, what))
        })?;
        if !turn.is_held() {
            return Err(Missed::TurnLost);
        }
        let held_state = namespaces::view(&held_state, scope);
        fail::fail_point!("checkpoint::held");
        if wanted.iter().any(|group| split_of(&held_state, group.group).is_some()) {
            // Workers would stay paused until the cut of a removed group times out.
            return Err(Missed::Changed(SPLIT));
        }
        let is_untold = |table: &MetaTable| table.active && table.told_version < table.definition_version;
        if scope.only().is_some() && held_state.tables.iter().any(is_untold) {
            // A shard selects these tables by the names that it knows.
            return Err(Missed::Changed("the new name of a table had not reached every shard"));
        }
        let arrived_at = Instant::now();
        let held_at = places(&held_state);
        let cut_deadline = arrived_at + CUT_WITHIN;
        let cut = self.cut_all(scope, chains, &writers, checkpoint, term, cut_deadline).await;
        let mut cuts = cut.map_err(|error| match error.kind() {
            // The replica that writes had not applied somebody else's base when it was asked.
            ErrorKind::Conflict if !Mutant::ForgottenIsFatal.is_on() => Missed::Forgotten,
            _ => Missed::Failed(error),
        })?;
        let committed_at = Instant::now();
        fail::fail_point!("checkpoint::cut");
        self.view.confirm_meta_state().await.map_err(|_| Missed::Changed(LED_ELSEWHERE))?;
        if self.view.leading_meta().ok() != Some(term) && !Mutant::HoldOutlivesLeader.is_on() {
            return Err(Missed::Changed(LED_ELSEWHERE));
        }
        if self.recovery.get() != recovery_epoch {
            return Err(Missed::Changed("replicas were fenced by an unsafe recovery"));
        }
        let state = Arc::new(namespaces::view(&self.view.meta_state(), scope));
        let is_same = serving(&state).map(|group| group.group).eq(wanted.iter().map(|group| group.group));
        // A table that came meanwhile may be cut half filled.
        let came = is_restoring(&held_state)
            || handover::is_pending(&held_state, &Scope::all())
            || state.tables.iter().any(|table| table.number >= held_state.next_table);
        if !is_same || came || is_restoring(&state) {
            return Err(Missed::Changed(
                "a checkpoint was restored meanwhile, a shard was split, or a table was created",
            ));
        }
        let now_at = places(&state);
        let stood_still =
            if Mutant::JobsOnlyCounted.is_on() { now_at.len() == held_at.len() } else { now_at == held_at };
        if !stood_still {
            return Err(Missed::Changed("a worker advanced, wrote, joined or left during the cut"));
        }
        let at_ms = now_ms();
        let history = History {
            date_ms: at_ms,
            cut: checkpoint,
            archive_fork: state.archive_fork,
            meta_index: self.view.applied_index(),
            horizon: horizon(&state),
        };
        drop(held);
        let times = Times { wait_ms: millis(arrived_at - asked_at), hold_ms: millis(arrived_at.elapsed()) };
        tracing::debug!(
            hold_ms = times.hold_ms,
            commit_ms = millis(committed_at - arrived_at),
            "all shards recorded the checkpoint's cut"
        );

        // Nobody is held any more: a shard that was long without a leader leaves them as much time.
        let apply_deadline = Instant::now() + CUT_WITHIN;
        let indexes = try_join_all(writers.iter_mut().map(|writer| writer.cut_index(apply_deadline))).await;
        if writers.iter().any(Writer::is_lost) {
            return Err(Missed::Changed("a node that was to write rows went down"));
        }
        let indexes = indexes?;
        for (cut, index) in cuts.iter_mut().zip(indexes) {
            cut.index = index;
        }
        self.chains
            .record(scope, cuts.iter().map(|cut| (cut.placement.group, cut.above.unwrap_or(cut.index))));
        let served =
            held_state.tables.iter().filter(|table| table.active).map(|table| table.number).collect();
        let forgotten = forgettings::finished(&held_state, scope);
        Ok(Moment { state, served, recovery_epoch, cuts, writers, times, at_ms, history, forgotten })
    }

    /// Proposes the cuts, all at once, and answers when the last is committed.
    async fn cut_all(
        &self,
        scope: &Scope,
        chains: Vec<(&GroupPlacement, Option<ShardEntry>)>,
        writers: &[Writer],
        checkpoint: u64,
        term: u64,
        deadline: Instant,
    ) -> Result<Vec<Cut>, RequestError> {
        let state = self.view.meta_state();
        let present: HashSet<Scope> = state.tables.iter().map(|table| Scope::of(name_of(table))).collect();
        let cut = |((group, chain), writer): ((&GroupPlacement, Option<ShardEntry>), &Writer)| {
            let placement = group.clone();
            let above = builds_upon(chain.as_ref(), writer.remembered());
            let others =
                self.chains.oldest_of_others((scope, &present), (group.group, term), writer.remembered());
            let command = ShardCommand::Cut {
                checkpoint,
                above: above.into_iter().chain(others).min().unwrap_or(0),
                is_recorded: true,
            };
            let node = writer.node();
            async move {
                self.proposer.propose_to_shard(placement.group, &command, deadline).await?;
                Ok::<_, RequestError>(Cut { placement, above, chain: above.and(chain), index: 0, node })
            }
        };
        try_join_all(chains.into_iter().zip(writers).map(cut)).await
    }
}

/// As the caller hears of them.
pub(super) fn shard_cuts(cuts: &[Cut]) -> Vec<ShardCut> {
    let cut = |cut: &Cut| ShardCut {
        shard: cut.placement.shard,
        group: cut.placement.group,
        index: cut.index,
        node: cut.node,
        above: cut.above.unwrap_or(0),
    };
    cuts.iter().map(cut).collect()
}

/// The groups that merge links in this checkpoint. All are due at about the same time, and together they would stall a follower.
fn merging(chains: &[(&GroupPlacement, Option<ShardEntry>)]) -> HashSet<u64> {
    let all = chains.iter().filter_map(|(_, chain)| chain.as_ref());
    let mut due: Vec<&ShardEntry> = all.filter(|chain| to_merge(&chain.links).is_some()).collect();
    due.sort_by_key(|chain| std::cmp::Reverse(chain.links.len()));
    due.into_iter().take(chains.len().div_ceil(MERGING_PART)).map(|chain| chain.group).collect()
}

/// The links that a writer is to merge. Without it a chain grows until the shard writes a base.
fn merge_order(chain: &ShardEntry) -> Option<Vec<u8>> {
    let links = chain.links[to_merge(&chain.links)?].to_vec();
    let json = serde_json::to_vec(&ShardEntry { links, ancestry: Vec::new(), ..*chain }).ok()?;
    (json.len() <= MESSAGE_BYTES_MAX / 4).then_some(json)
}
