//! Copies rounds of a shard's rows into the groups that take its keys.

use std::time::{Duration, Instant};

use evershard_model::{CommandOutcome, KeyRange, SessionTable};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{ErrorKind, SplitMarks, SplitRows, SplitState};
use evershard_shard::Round;
use evershard_shard::state::{ChangedKeys, ShardMetadata};
use futures_util::future::try_join_all;
use futures_util::{TryFutureExt, TryStreamExt, stream};
use tokio::sync::mpsc;

pub(super) const PROPOSE_WITHIN: Duration = Duration::from_secs(15);
/// Enough that the copy is not bound by the latency of a commit.
const BATCHES_AT_ONCE: usize = 24;

/// Keys in one entry of marks.
const MARKS_AT_ONCE: usize = 8192;

/// A round that was copied.
#[derive(Clone, Copy, Default)]
pub(super) struct Sent {
    pub(super) bytes: u64,
    pub(super) took: Duration,
}

pub(super) struct Halves<'a> {
    proposer: &'a Proposer,
    /// The groups to fill. The first names the attempt.
    halves: Vec<(u64, KeyRange)>,
    pub(super) round: u64,
}

impl<'a> Halves<'a> {
    pub(super) fn new(proposer: &'a Proposer, halves: Vec<(u64, KeyRange)>) -> Self {
        Halves { proposer, halves, round: 0 }
    }

    pub(super) fn low(&self) -> u64 {
        self.halves[0].0
    }

    pub(super) async fn send(&mut self, rows: Round) -> Result<Sent, RequestError> {
        let (began, bytes) = (Instant::now(), rows.bytes());
        self.round += 1;
        self.send_state(self.round, &rows.state).await?;
        let (batches, mut received) = mpsc::channel(BATCHES_AT_ONCE);
        // Checkpoints name their scans by random numbers, so a group number is as good.
        let (this, read_as) = (&*self, (self.low(), self.halves.iter().map(|(_, keys)| *keys).collect()));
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
    pub(super) async fn send_state(
        &self,
        round: u64,
        state: &ShardMetadata,
    ) -> Result<Vec<u64>, RequestError> {
        let sessions = SessionTable::restore(state.sessions.floor(), state.sessions.live(), []);
        let steps = state.steps.clone().with_prepared(Default::default());
        let entry = SplitState {
            round,
            keeps_ages: true,
            small_state: ShardMetadata { sessions, steps, ..state.clone() }.encode(),
        };
        try_join_all((0..self.halves.len()).map(|half| self.to_half(half, Step::State(entry.clone())))).await
    }

    /// After the last round, gives these rows new versions.
    pub(super) async fn mark(&self, changed: &ChangedKeys) -> Result<(), RequestError> {
        let mut entries = Vec::new();
        for (half, (_, range)) in self.halves.iter().enumerate() {
            for (table, keys) in changed {
                let mut keys = Vec::from_iter(keys.iter().copied().filter(|key| range.contains(*key)));
                keys.sort_unstable();
                let marks =
                    keys.chunks(MARKS_AT_ONCE).map(|keys| SplitMarks { table: *table, keys: keys.to_vec() });
                entries.extend(marks.map(|marks| Ok((half, Step::Marks(marks)))));
            }
        }
        let send = |(half, step)| self.to_half(half, step).map_ok(drop);
        stream::iter(entries).try_for_each_concurrent(BATCHES_AT_ONCE, send).await
    }

    async fn to_half(&self, half: usize, step: Step) -> Result<u64, RequestError> {
        let (group, deadline) = (self.halves[half].0, Instant::now() + PROPOSE_WITHIN);
        accepted(group, &self.proposer.propose(group, ShardCommand::Split(step).encode(), deadline).await?)
    }
}

/// A freeze or thaw is never retried: a late copy could undo the one that followed it.
pub(super) async fn propose_once(proposer: &Proposer, group: u64, step: Step) -> Result<(), RequestError> {
    accepted(group, &proposer.propose_here(group, ShardCommand::Split(step).encode()).await?).map(drop)
}

fn accepted(group: u64, answer: &[u8]) -> Result<u64, RequestError> {
    match CommandOutcome::decode(answer) {
        Ok(CommandOutcome::Done) => Ok(0),
        Ok(CommandOutcome::Filled { kept_above }) => Ok(kept_above),
        other => Err(failed(format!("group {group} answered {other:?}"))),
    }
}

pub(super) fn failed(why: impl ToString) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, why.to_string())
}
