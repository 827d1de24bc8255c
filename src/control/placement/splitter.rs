//! Splits a shard, on its leader.
//!
//! The leader copies all rows into the two halves, then the rows that changed meanwhile, until few do. It freezes the
//! shard, copies the rest, and has the meta group swap the groups. After any failure the shard's leader, whichever that is
//! by then, starts over with new halves and thaws the shard.
//!
//! An unsafe recovery can leave a half that serves with only an incomplete replica. That replica's node still has the
//! parent, and fills the half from it in the same way.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::shard_command::{CLUSTER_VERSION_EXACT_COPIES, ShardCommand};
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{
    ClaimSplit, ErrorKind, FinishedSplit, MetaState, RefusedPush, SessionOutcome, SplitRows, SplitState,
};
use futures_util::future::try_join_all;
use futures_util::{TryFutureExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::error::RequestError;
use crate::meta::moves::is_changing;
use crate::meta::splits::has_failed;
use crate::meta::state::find_group;
use crate::model::{CommandOutcome, KeyRange, SessionTable};
use crate::node::group::{Proposer, VersionGate};
use crate::node::replica::{MetaView, Replicas, ShardReplica};
use crate::process::ticker::sleep_unless;
use crate::shard::state::{LAST_ROUND, SmallState};
use crate::shard::{Round, SplitSource};

const TICK: Duration = Duration::from_millis(200);
const REFILL_PAUSE: Duration = Duration::from_secs(1);
const PROPOSE_WITHIN: Duration = Duration::from_secs(15);
/// The shard is frozen after a round this short, because the last one takes about as long.
const SHORT_ROUND: Duration = Duration::from_millis(40);
/// Or after this many rounds that were no shorter than an earlier one: rows change as fast as they are copied.
const STALLED_ROUNDS_MAX: u32 = 4;
/// Pushes are slowed instead while rounds take longer than this, because the shard would be frozen for as long.
const FREEZE_MAX: Duration = Duration::from_secs(1);
/// Enough that the copy is not bound by the latency of a commit.
const BATCHES_AT_ONCE: usize = 24;
/// Times that a freeze may fall between the parts of a step.
const FREEZES_MAX: u32 = 20;
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Carries out the splits of the shards that this node leads.
#[derive(new)]
pub(super) struct Splitter {
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
}

/// One claim of a split.
struct Attempt<'a> {
    proposer: &'a Proposer,
    parent: &'a ShardReplica,
    term: u64,
    low: u64,
    /// The groups to fill.
    halves: Vec<(u64, KeyRange)>,
    round: u64,
    keeps_ages: bool,
}

/// A round that was copied.
#[derive(Clone, Copy)]
struct Sent {
    bytes: u64,
    took: Duration,
}

impl Sent {
    /// Whether pushes must be slowed, now that `changed` bytes are to be copied again.
    fn is_outrun_by(self, changed: u64) -> bool {
        self.took > FREEZE_MAX && changed >= self.bytes / 3 * 2
    }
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
            let next = self.view.meta_state().pending_splits.first().map(|split| split.group);
            let Some(parent) = next.and_then(|group| self.replicas.shard(group).ok()) else {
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
                let mut attempt = self.attempt(&parent, 0, group, vec![(group, keys)]);
                attempt.round = half.machine.lock_small().small.filled_round;
                let (_source, everything) = SplitSource::begin(&parent.machine);
                let small = everything.state.clone();
                let filled = async {
                    attempt.send(everything).await?;
                    attempt.send_state(LAST_ROUND, &small).await
                };
                if let Err(error) = filled.await {
                    tracing::warn!(group, %error, "cannot copy rows into a half of a split shard; retrying");
                }
            }
        }
    }

    fn attempt<'a>(
        &'a self,
        parent: &'a ShardReplica,
        term: u64,
        low: u64,
        halves: Vec<(u64, KeyRange)>,
    ) -> Attempt<'a> {
        let keeps_ages = self.view.meta_state().cluster_version >= CLUSTER_VERSION_EXACT_COPIES;
        Attempt { proposer: &self.proposer, parent, term, low, halves, round: 0, keeps_ages }
    }

    async fn split(&self, parent: &ShardReplica, claim: ClaimSplit) -> Result<(), RequestError> {
        let deadline = Instant::now() + PROPOSE_WITHIN;
        // The halves would otherwise start at the wall clock, and evict rows early. A frozen shard must not wait for this.
        let expires = parent.machine.rows().schemas().values().any(|schema| schema.rules().is_timed());
        if expires && !parent.machine.is_paused() {
            self.versions.require_cluster_version(CLUSTER_VERSION_EXACT_COPIES, deadline).await?;
        }
        self.proposer.change_placement(Change::ClaimSplit(claim), deadline).await?;
        let claimed = |state: &MetaState| {
            let split = state.pending_splits.first().filter(|split| split.claim == Some(claim))?;
            Some((split.low, find_group(state, split.low)?.range_end))
        };
        self.view.wait_for_meta(deadline, |state| claimed(state).is_some()).await;
        let (low, middle) = claimed(&self.view.meta_state())
            .ok_or_else(|| failed("a newer attempt has taken over the split"))?;
        fail::fail_point!("split::after_claim");
        let (start, end) = (parent.listed.range_start, parent.listed.range_end);
        let halves =
            vec![(low, KeyRange { start, end: middle }), (low + 1, KeyRange { start: middle + 1, end })];
        let attempt = self.attempt(parent, claim.term, low, halves);
        let lost = async {
            while claimed(&self.view.meta_state()).is_some() && parent.raft.leadership().term == claim.term {
                tokio::time::sleep(TICK).await;
            }
        };
        let (finished, frozen_since) = tokio::select! {
            copied = attempt.copy(&self.view) => copied?,
            () = lost => return Err(failed("it was cancelled, or the shard has another leader")),
        };
        fail::fail_point!("split::before_finish");
        self.proposer
            .change_placement(Change::FinishSplit(finished), Instant::now() + PROPOSE_WITHIN)
            .await?;
        tracing::info!(shard = parent.listed.shard, low, frozen = ?frozen_since.elapsed(), "a shard was split");
        fail::fail_point!("split::after_finish");
        self.view.wait_for_meta(Instant::now() + PROPOSE_WITHIN, |state| claimed(state).is_none()).await;
        Ok(())
    }
}

impl Attempt<'_> {
    /// Leaves the parent frozen and the halves complete.
    async fn copy(mut self, view: &MetaView) -> Result<(FinishedSplit, Instant), RequestError> {
        let (source, everything) = SplitSource::begin(&self.parent.machine);
        let mut sent = self.send(everything).await?;
        fail::fail_point!("split::after_first_round");
        let group = self.parent.listed.group;
        for _ in 0..FREEZES_MAX {
            self.catch_up(&source, sent).await?;
            self.wait_for_prepared().await;
            let frozen_since = Instant::now();
            propose_once(self.proposer, group, Step::Freeze(self.low)).await?;
            // Within one term no snapshot is installed, so the source has seen every change.
            if self.parent.raft.leadership().term != self.term {
                return Err(failed("the shard had another leader"));
            }
            fail::fail_point!("split::after_freeze");
            let frozen_at = self.parent.machine.rows().applied();
            let last = source.next_round().map_err(failed)?;
            let (state, jobs) = (last.state.clone(), view.meta_state());
            let is_mid_step = |job: u64| state.steps.progress(job).is_some_and(|progress| progress.of != 0);
            // The parts of a step are key ranges of this shard, and mean nothing in a half.
            if !state.steps.prepared().is_empty() || jobs.jobs.iter().any(|job| is_mid_step(job.number)) {
                propose_once(self.proposer, group, Step::Thaw(self.low)).await?;
                sent = self.send(last).await?;
                continue;
            }
            self.send(last).await?;
            fail::fail_point!("split::after_last_rows");
            let began_at = self.send_state(LAST_ROUND, &state).await?;
            let (session_floor, sessions) = (state.sessions.floor(), outcomes(&state.sessions));
            return Ok((
                FinishedSplit { group, low: self.low, frozen_at, session_floor, sessions, began_at },
                frozen_since,
            ));
        }
        Err(failed("timed out waiting for the shard to be between two steps"))
    }

    /// A prepared step is soon applied or discarded, and a freeze before that would be undone.
    async fn wait_for_prepared(&self) {
        let deadline = Instant::now() + PROPOSE_WITHIN;
        while !self.parent.machine.lock_small().small.steps.prepared().is_empty() && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn catch_up(&mut self, source: &SplitSource, mut sent: Sent) -> Result<(), RequestError> {
        let (mut shortest, mut stalled, mut brakes) = (Duration::MAX, 0, false);
        while shortest > SHORT_ROUND && stalled < STALLED_ROUNDS_MAX {
            let mut round = source.next_round().map_err(failed)?;
            brakes |= sent.is_outrun_by(round.bytes());
            round.brakes = brakes;
            sent = self.send(round).await?;
            stalled += u32::from(sent.took + sent.took / 8 >= shortest);
            shortest = shortest.min(sent.took);
        }
        Ok(())
    }

    async fn send(&mut self, rows: Round) -> Result<Sent, RequestError> {
        let (began, bytes) = (Instant::now(), rows.bytes());
        self.round += 1;
        self.send_state(self.round, &rows.state).await?;
        let (batches, mut received) = mpsc::channel(BATCHES_AT_ONCE);
        // Checkpoints name their scans by random numbers, so a group number is as good.
        let (this, read_as) = (&*self, (self.low, self.halves.iter().map(|(_, keys)| *keys).collect()));
        let reading = tokio::task::spawn_blocking(move || {
            rows.read(read_as, |half, batch| batches.blocking_send(Ok((half, batch))).is_ok())
        });
        let batches = stream::poll_fn(move |context| received.poll_recv(context));
        let send = |(half, batch)| {
            this.to_half(half, Step::Rows(SplitRows { round: this.round, ..batch })).map_ok(drop)
        };
        batches.try_for_each_concurrent(BATCHES_AT_ONCE, send).await?;
        reading.await.map_err(failed)?.map_err(failed)?;
        Ok(Sent { bytes, took: began.elapsed() })
    }

    /// After the last round, returns the entry behind which each half is archived.
    async fn send_state(&self, round: u64, state: &SmallState) -> Result<Vec<u64>, RequestError> {
        let sessions = SessionTable::restore(state.sessions.floor(), state.sessions.live(), []);
        let steps = state.steps.clone().with_prepared(Default::default());
        let entry = SplitState {
            round,
            keeps_ages: self.keeps_ages,
            small_state: SmallState { sessions, steps, ..state.clone() }.encode(),
        };
        try_join_all((0..self.halves.len()).map(|half| self.to_half(half, Step::State(entry.clone())))).await
    }

    async fn to_half(&self, half: usize, step: Step) -> Result<u64, RequestError> {
        let (group, deadline) = (self.halves[half].0, Instant::now() + PROPOSE_WITHIN);
        accepted(group, &self.proposer.propose(group, ShardCommand::Split(step).encode(), deadline).await?)
    }
}

/// A freeze or thaw is never retried: a late copy could undo the one that followed it.
async fn propose_once(proposer: &Proposer, group: u64, step: Step) -> Result<(), RequestError> {
    accepted(group, &proposer.propose_here(group, ShardCommand::Split(step).encode()).await?).map(drop)
}

fn accepted(group: u64, answer: &[u8]) -> Result<u64, RequestError> {
    match CommandOutcome::decode(answer) {
        Ok(CommandOutcome::Done) => Ok(0),
        Ok(CommandOutcome::Filled { kept_above }) => Ok(kept_above),
        other => Err(failed(format!("group {group} answered {other:?}"))),
    }
}

/// What became of the pushes of every session that has not ended.
fn outcomes(sessions: &SessionTable) -> Vec<SessionOutcome> {
    let used = sessions.sorted().into_iter().map(|(session, known)| {
        let results = known.results.iter().rev().zip((1..=known.last).rev());
        let refused =
            results.filter_map(|(refusal, seq)| Some(RefusedPush { seq, kind: (*refusal)?.detail().kind }));
        SessionOutcome { session, last: known.last, refused: refused.collect() }
    });
    let unused = sessions.live().filter(|session| sessions.last(*session) == 0);
    used.chain(unused.map(|session| SessionOutcome { session, ..Default::default() })).collect()
}

fn failed(why: impl ToString) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, why.to_string())
}
