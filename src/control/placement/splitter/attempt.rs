//! One attempt to split a shard, on its leader.
//!
//! ```text
//! split: CopyAll
//! split: CatchUp
//! split: Freeze
//! split: CopyRest
//! split: Swap
//! ```
//!
//! The meta group has recorded two new groups, the *halves*, on the shard's nodes. The leader copies all rows through their
//! logs, and then in rounds those that changed meanwhile, until few do. The shard serves until `Freeze`. If that falls within a
//! BSP step, `Thaw` leads back to `CatchUp`. `Swap` is one meta entry, which also records each session's last sequence number.
//! From that, a client knows which pushes in flight were applied, and sends the others to the halves.
//!
//! If the shard has checkpoints, `CatchUp` also finds the rows that changed since, and `CopyRest` marks them in the halves.
//!
//! After any failure the shard's leader, whichever that is by then, claims new halves and thaws the shard. `meta::splits` has
//! the commands.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_model::SessionTable;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::{MetaView, ShardReplica};
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{FinishedSplit, RefusedPush, SessionOutcome};
use evershard_shard::state::LAST_ROUND;
use evershard_shard::{RecentKeys, Round, SplitSource};
use evershard_storage::mutants::Mutant;
use tokio_util::sync::CancellationToken;

use super::halves::{Halves, PROPOSE_WITHIN, Sent, failed, propose_once};
use crate::phases::{Next, Protocol, drive};

/// The shard is frozen after a round this short, because the last one takes about as long.
const SHORT_ROUND: Duration = Duration::from_millis(40);
/// Or after this many rounds that were no shorter than an earlier one: rows change as fast as they are copied.
const STALLED_ROUNDS_MAX: u32 = 4;
/// Pushes are slowed instead while rounds take longer than this, because the shard would be frozen for as long.
const FREEZE_MAX: Duration = Duration::from_secs(1);
/// Times that a freeze may fall between the parts of a step.
const FREEZES_MAX: u32 = 20;

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// All rows go through the logs of the halves.
    CopyAll,
    /// So do the rows that changed meanwhile, in rounds, until few do.
    CatchUp,
    /// A log entry stops the shard's writes.
    Freeze,
    /// The shard serves again.
    Thaw,
    /// The last changes and the shard's state are copied.
    CopyRest,
    /// The meta group replaces the shard with its halves, and records each session's last push.
    Swap,
}

/// Splits `parent`, which this node leads in `term`, unless `loss` of the claim comes first.
pub(super) async fn split(
    (view, proposer): (&MetaView, &Proposer),
    (parent, term): (&ShardReplica, u64),
    halves: Halves<'_>,
    loss: impl Future<Output = RequestError> + Send,
) -> Result<(), RequestError> {
    let (source, everything) = SplitSource::begin(&parent.machine);
    let attempt = Attempt {
        finished: FinishedSplit { group: parent.listed.group, low: halves.low(), ..FinishedSplit::default() },
        view,
        proposer,
        parent,
        term,
        halves,
        source,
        unsent: Some(everything),
        sent: Sent::default(),
        recent: None,
        freezes: 0,
        frozen_since: Instant::now(),
    };
    drive(attempt, Phase::CopyAll, loss).await
}

struct Attempt<'a> {
    view: &'a MetaView,
    proposer: &'a Proposer,
    parent: &'a ShardReplica,
    term: u64,
    halves: Halves<'a>,
    source: SplitSource,
    /// A round that was taken from the source.
    unsent: Option<Round>,
    /// The last round.
    sent: Sent,
    recent: Option<RecentKeys>,
    freezes: u32,
    frozen_since: Instant,
    /// What `Swap` proposes.
    finished: FinishedSplit,
}

impl Protocol for Attempt<'_> {
    const NAME: &'static str = "split";
    type Phase = Phase;
    type Output = ();

    async fn perform(&mut self, phase: Phase) -> Result<Next<Self>, RequestError> {
        let FinishedSplit { group, low, .. } = self.finished;
        Ok(Next::Phase(match phase {
            Phase::CopyAll => {
                let everything = self.next_round()?;
                self.sent = self.halves.send(everything).await?;
                fail::fail_point!("split::after_first_round");
                Phase::CatchUp
            }
            Phase::CatchUp => {
                self.catch_up().await?;
                if self.freezes == 0 && self.find_recent().await? {
                    self.catch_up().await?;
                }
                Phase::Freeze
            }
            Phase::Freeze if self.freezes == FREEZES_MAX => {
                return Err(failed("timed out waiting for the shard to be between two steps"));
            }
            Phase::Freeze => {
                if self.freeze().await? {
                    Phase::CopyRest
                } else {
                    Phase::Thaw
                }
            }
            Phase::Thaw => {
                propose_once(self.proposer, group, Step::Thaw(low)).await?;
                let taken = self.next_round()?;
                self.sent = self.halves.send(taken).await?;
                Phase::CatchUp
            }
            Phase::CopyRest => {
                self.copy_rest().await?;
                fail::fail_point!("split::before_finish");
                Phase::Swap
            }
            Phase::Swap => {
                let finish = Change::FinishSplit(std::mem::take(&mut self.finished));
                self.proposer.change_placement(finish, Instant::now() + PROPOSE_WITHIN).await?;
                let frozen = self.frozen_since.elapsed();
                tracing::info!(shard = self.parent.listed.shard, low, ?frozen, "a shard was split");
                fail::fail_point!("split::after_finish");
                return Ok(Next::Done(()));
            }
        }))
    }

    fn is_interruptible(phase: Phase) -> bool {
        !matches!(phase, Phase::Swap)
    }
}

impl Attempt<'_> {
    fn next_round(&mut self) -> Result<Round, RequestError> {
        let round = self.unsent.take().map_or_else(|| self.source.next_round().map_err(failed), Ok)?;
        self.recent = self.recent.take().and_then(|recent| recent.with(round.keys()?));
        Ok(round)
    }

    /// Returns whether it has scanned the shard.
    async fn find_recent(&mut self) -> Result<bool, RequestError> {
        let (machine, scan) = (Arc::clone(&self.parent.machine), self.halves.low());
        if machine.remembered_above().is_none() {
            return Ok(false);
        }
        let stop = CancellationToken::new();
        let _stops = stop.clone().drop_guard();
        let find = move || RecentKeys::find(&machine, scan, &mut || !stop.is_cancelled());
        self.recent = tokio::task::spawn_blocking(find).await.map_err(failed)?;
        Ok(true)
    }

    async fn catch_up(&mut self) -> Result<(), RequestError> {
        let (mut shortest, mut stalled, mut brakes) = (Duration::MAX, 0, false);
        while shortest > SHORT_ROUND && stalled < STALLED_ROUNDS_MAX {
            let mut round = self.next_round()?;
            brakes |= self.sent.took > FREEZE_MAX && round.bytes() >= self.sent.bytes / 3 * 2;
            round.brakes = brakes;
            self.sent = self.halves.send(round).await?;
            stalled += u32::from(self.sent.took + self.sent.took / 8 >= shortest);
            shortest = shortest.min(self.sent.took);
        }
        Ok(())
    }

    /// Returns whether the shard is frozen between two steps.
    async fn freeze(&mut self) -> Result<bool, RequestError> {
        // A prepared step is soon applied or discarded, and a freeze before that would be undone.
        let (parent, deadline) = (self.parent, Instant::now() + PROPOSE_WITHIN);
        while !parent.machine.lock_state().metadata.steps.prepared().is_empty() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        (self.freezes, self.frozen_since) = (self.freezes + 1, Instant::now());
        propose_once(self.proposer, parent.listed.group, Step::Freeze(self.halves.low())).await?;
        // Within one term no snapshot is installed, so the source has seen every change.
        if parent.raft.leadership().term != self.term {
            return Err(failed("the shard had another leader"));
        }
        fail::fail_point!("split::after_freeze");
        self.finished.frozen_at = parent.machine.rows().applied();
        let last = self.next_round()?;
        let steps = &self.unsent.insert(last).state.steps;
        // The parts of a step are key ranges of this shard, and mean nothing in a half.
        let is_mid_step = |job: u64| steps.progress(job).is_some_and(|progress| progress.of != 0);
        Ok(steps.prepared().is_empty()
            && !self.view.meta_state().jobs.iter().any(|job| is_mid_step(job.number)))
    }

    async fn copy_rest(&mut self) -> Result<(), RequestError> {
        let last = self.next_round()?;
        let state = last.state.clone();
        self.halves.send(last).await?;
        fail::fail_point!("split::after_last_rows");
        self.finished.began_at = self.halves.send_state(LAST_ROUND, &state).await?;
        if let Some(recent) = self.recent.take() {
            if !Mutant::SplitUnmarked.is_on() {
                self.halves.mark(&recent.keys).await?;
            }
            self.finished.marked_since = recent.since;
        }
        (self.finished.session_floor, self.finished.sessions) =
            (state.sessions.floor(), outcomes(&state.sessions));
        Ok(())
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
