//! The restore of everything, into new groups that then replace those that serve.
//!
//! ```text
//! restore: Begin
//! restore: Fill
//! restore: Commit
//! restore: Seal
//! restore: Open
//! restore: Finish
//! ```
//!
//! `Begin` creates hidden groups. In `Fill`, their leaders load their key ranges through their logs, at row version 0, and the
//! counts and digests must match the manifest. A log entry seals each old group, and all earlier sessions end.
//!
//! Until `Commit`, nothing that serves is touched, and a failure leads to `Abort`. From then on the restore can only be
//! finished, and any meta leader repeats it from `Seal`. So it is not committed while a group could not be sealed: the others
//! would be, and would wait for it for ever. `meta::restore` has the commands.

use std::time::{Duration, Instant};

use evershard_meta::state::serving;
use evershard_model::KeyRange;
use evershard_node::error::RequestError;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    AbortRestore, BeginRestore, CommitRestore, ErrorKind, FinishRestore, GroupPlacement, GroupStanding,
    MetaRestore, MetaState, RestoreCommitted,
};
use futures_util::future::try_join_all;

use super::context::{ABORT_WITHIN, Context, Order, aborted_early};
use super::shards::propose_once_thawed;
use crate::backup::lineage::is_splitting;
use crate::phases::{Next, Protocol, drive};

/// For a group to take its seal; with `force` it is given up then.
const SEALED_WITHIN: Duration = Duration::from_secs(10);
const OPENED_WITHIN: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// The meta group creates hidden groups.
    Begin,
    /// Their leaders load the rows, which are then compared with the manifest.
    Fill,
    /// The point of no return.
    Commit,
    /// Each old group stops serving, through its own log.
    Seal,
    /// The new groups learn that all earlier sessions have ended, and take no more loads.
    Open,
    /// The new groups replace the old ones.
    Finish,
    /// The hidden groups are removed.
    Abort,
}

/// Returns for how long no shard served.
pub(super) async fn restore(
    context: &Context,
    order: Order<'_>,
    begin: BeginRestore,
) -> Result<Duration, RequestError> {
    let (term, id) = (context.view.ready_term(), begin.id);
    let restore = ClusterRestore { order: Some(order), ..ClusterRestore::new(context, begin) };
    let interruption = context.interruption(order, term, |state| under_way(state, id).is_some());
    drive(restore, Phase::Begin, interruption).await
}

/// Finishes or aborts a restore whose coordinator is gone.
pub(super) async fn settle(context: &Context, state: &MetaState, left: &MetaRestore) {
    let (restore, built) =
        (ClusterRestore::new(context, left.begun.clone().unwrap_or_default()), building(state));
    let phase = if left.committed { Phase::Seal } else { Phase::Abort };
    if let Err(error) = drive(ClusterRestore { built, ..restore }, phase, std::future::pending()).await {
        tracing::warn!(%error, committed = left.committed, "an interrupted restore was not finished");
    }
}

struct ClusterRestore<'a> {
    context: &'a Context,
    /// `None` if this node has taken the restore over.
    order: Option<Order<'a>>,
    begin: BeginRestore,
    built: Vec<GroupPlacement>,
    /// Why it is being aborted.
    failure: RequestError,
    committed_at: Instant,
}

impl Protocol for ClusterRestore<'_> {
    const NAME: &'static str = "restore";
    type Phase = Phase;
    type Output = Duration;

    async fn perform(&mut self, phase: Phase) -> Result<Next<Self>, RequestError> {
        let (context, id) = (self.context, self.begin.id);
        Ok(Next::Phase(match phase {
            Phase::Begin => {
                // Here too, because filling may take hours.
                self.expect_sealable().await?;
                context.record(Command::BeginRestore(self.begin.clone())).await?;
                Phase::Fill
            }
            Phase::Fill => {
                self.fill().await?;
                fail::fail_point!("restore::filled");
                Phase::Commit
            }
            Phase::Commit => {
                self.expect_sealable().await?;
                context.record(Command::CommitRestore(CommitRestore { id })).await?;
                Phase::Seal
            }
            Phase::Seal => {
                self.seal().await?;
                fail::fail_point!("restore::sealed");
                Phase::Open
            }
            Phase::Open => {
                self.open().await?;
                fail::fail_point!("restore::opened");
                Phase::Finish
            }
            Phase::Finish => {
                context.record(Command::FinishRestore(FinishRestore { id })).await?;
                context.state_when(|state| under_way(state, id).is_none()).await;
                tracing::info!(name = self.begin.name, "checkpoint restored; the new shards are serving");
                return Ok(Next::Done(self.committed_at.elapsed()));
            }
            Phase::Abort => {
                self.abort().await?;
                Phase::Seal
            }
        }))
    }

    fn is_interruptible(phase: Phase) -> bool {
        matches!(phase, Phase::Fill | Phase::Commit)
    }

    fn after_failure(&mut self, phase: Phase, error: RequestError) -> Result<Phase, RequestError> {
        if !Self::is_interruptible(phase) {
            return Err(error);
        }
        self.failure = error;
        Ok(Phase::Abort)
    }
}

impl<'a> ClusterRestore<'a> {
    fn new(context: &'a Context, begin: BeginRestore) -> Self {
        let failure =
            RequestError::new(ErrorKind::Unavailable, "its coordinator is gone; nothing has changed");
        ClusterRestore {
            context,
            order: None,
            begin,
            built: Vec::new(),
            failure,
            committed_at: Instant::now(),
        }
    }

    async fn fill(&mut self) -> Result<(), RequestError> {
        let (context, id) = (self.context, self.begin.id);
        let state = context.state_when(|state| under_way(state, id).is_some()).await;
        let (restore, order) = under_way(&state, id).zip(self.order).ok_or_else(aborted_early)?;
        self.built = building(&state);
        fail::fail_point!("restore::begun");
        let (shards, plan) = (context.shards(&self.built), order.plan);
        let tables =
            self.begin.tables.iter().map(|table| (table.clone(), plan.ages.is_ordered(table.number)));
        shards.tell_definitions(tables.collect()).await?;
        plan.check(&context.filler.fill(plan, order.request, (&self.built, restore), order.events).await?)?;
        let jobs = plan.content.jobs.iter().map(|job| job.number);
        let jobs: Vec<(u64, u64)> = jobs.zip(restore.job_numbers.iter().copied()).collect();
        let ages = |group: &GroupPlacement| {
            let keys = KeyRange { start: group.range_start, end: group.range_end };
            plan.content.tables.iter().filter_map(|table| plan.ages.of(table.number, keys, &jobs)).collect()
        };
        shards.resume_ages(ages).await
    }

    /// Unless the restore is forced, sees that every group that serves takes a command, as it will have to take its seal.
    async fn expect_sealable(&self) -> Result<(), RequestError> {
        // It names no table, and changes nothing.
        let nothing = &ShardCommand::Evict { table: 0, clock_ms: 0, step: 0, rows: Vec::new() };
        let (state, deadline) = (self.context.view.meta_state(), Instant::now() + SEALED_WITHIN);
        // A group that is being split may be removed any moment. It is checked once the restore has cancelled the split.
        let asked = serving(&state)
            .filter(|group| !self.begin.force && !is_splitting(&state, group.group))
            .map(|group| propose_once_thawed(&self.context.proposer, group.group, nothing, deadline));
        try_join_all(asked).await.map(drop).map_err(|error| {
            let what = format!(
                "{error}. The restore cannot stop writes to this shard, and nothing has changed: bring its \
                 nodes back, or discard the shard and its data with --force"
            );
            RequestError::new(error.kind(), what)
        })
    }

    /// Does nothing if another leader has finished the restore.
    async fn seal(&mut self) -> Result<(), RequestError> {
        if let Some(order) = self.order {
            // It is finished even if the caller has gone.
            let _ = order.tell(Event::Committed(RestoreCommitted {})).await;
            fail::fail_point!("restore::committed");
        }
        self.committed_at = Instant::now();
        let (context, id, force) = (self.context, self.begin.id, self.begin.force);
        let state = context.state_when(|state| under_way(state, id).is_none_or(|it| it.committed)).await;
        let deadline = Instant::now() + SEALED_WITHIN;
        let seal = |group: u64| async move {
            match propose_once_thawed(&context.proposer, group, &ShardCommand::Seal, deadline).await {
                Err(error) if force => {
                    tracing::warn!(
                        group, %error,
                        "forced restore: discarding a group that could not be sealed against writes"
                    );
                    Ok(())
                }
                sealed => sealed,
            }
        };
        let old = serving(&state).filter(|_| under_way(&state, id).is_some());
        try_join_all(old.map(|group| seal(group.group))).await.map(drop)
    }

    async fn open(&self) -> Result<(), RequestError> {
        let (state, proposer) = (self.context.view.meta_state(), &self.context.proposer);
        let Some(restore) = under_way(&state, self.begin.id) else { return Ok(()) };
        if !restore.committed {
            let what =
                "this node has not received the commit of the restore, which the meta leader will finish";
            return Err(RequestError::new(ErrorKind::Unavailable, what));
        }
        let entry = &ShardCommand::Sessions { floor: restore.session_floor, live: Vec::new() };
        let (built, deadline) = (building(&state), Instant::now() + OPENED_WITHIN);
        try_join_all(built.iter().map(|group| proposer.propose_to_shard(group.group, entry, deadline)))
            .await?;
        Ok(())
    }

    /// Returns the failure, unless the restore turns out to be committed.
    async fn abort(&self) -> Result<(), RequestError> {
        let (Context { view, proposer, .. }, id, failure) = (self.context, self.begin.id, &self.failure);
        let abort = Command::AbortRestore(AbortRestore { id });
        match proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
            Ok(_) => {
                // This node may have been paused after the commit, while another finished the restore.
                view.wait_for_meta(Instant::now() + ABORT_WITHIN, |state| under_way(state, id).is_none())
                    .await;
                if serve(&view.meta_state(), &self.built) { Ok(()) } else { Err(failure.clone()) }
            }
            Err(problem) if problem.kind() == ErrorKind::Conflict => Ok(()),
            Err(problem) => {
                let what = format!(
                    "{failure}; aborting the restore also failed: {problem}. The meta group's leader will \
                     abort it, or finish it if it was committed: check `evershardctl status`"
                );
                Err(RequestError::new(failure.kind(), what))
            }
        }
    }
}

fn under_way(state: &MetaState, id: u64) -> Option<&MetaRestore> {
    state.restore.as_ref().filter(|restore| restore.begun.as_ref().is_some_and(|begun| begun.id == id))
}

/// The groups that a restore has made. No split runs at the same time.
fn building(state: &MetaState) -> Vec<GroupPlacement> {
    let built = |group: &&GroupPlacement| group.standing() == GroupStanding::Building;
    state.groups.iter().filter(built).cloned().collect()
}

/// Whether groups that a restore has made took their place.
fn serve(state: &MetaState, built: &[GroupPlacement]) -> bool {
    serving(state).any(|group| built.iter().any(|built| built.group == group.group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_somebody_else_finished_is_told_from_one_that_was_given_up() {
        let group = |group, standing: GroupStanding| GroupPlacement {
            group,
            standing: standing.into(),
            ..GroupPlacement::default()
        };
        let state = |groups: Vec<_>| MetaState { groups: groups.into(), ..MetaState::default() };
        let old = group(1, GroupStanding::Serving);
        let filled = state(vec![old.clone(), group(2, GroupStanding::Building)]);
        let built = building(&filled);
        assert!(!serve(&filled, &built));
        assert!(!serve(&state(vec![old]), &built), "given up");
        assert!(serve(&state(vec![group(2, GroupStanding::Serving)]), &built));
    }
}
