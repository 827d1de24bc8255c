//! Restoring a checkpoint, on the meta group's leader.
//!
//! It walks: the manifest read, the plan made -> new groups begun beside those that serve (`meta::restore`) -> each one's leader reads
//! its keys from the target and puts them into its log (`part_loader`) -> what came is counted and digested, and is what the manifest
//! says -> **committed** -> the old groups sealed, each through its log -> the new ones told that no session of before lives -> the flip.
//!
//! Invariants:
//! - until it is committed, nothing that serves is touched: whatever fails leaves the cluster as it was, and the new groups go;
//! - once it is committed it is finished, by this node or by whoever leads the meta group after it (`Restorer::tend_restore`). So it is not
//!   committed while a group could not be sealed: the others would be, and wait for it for ever;
//! - no group of before takes or answers anything once the flip is made: it is sealed by a quorum of its own, or (`force`) given up.
//!
//! Asked for some tables alone, or for one namespace among several, it goes another way: `restores::some_tables`.
//!
//! Not here: what a restore does to the meta group's state (`meta::restore`), filling one group (`part_loader`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::{
    CLUSTER_VERSION_ELASTIC_JOBS, CLUSTER_VERSION_EXACT_COPIES, CLUSTER_VERSION_RESTORES,
    CLUSTER_VERSION_WHOLE_JOBS, ShardCommand,
};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    AbortRestore, CommitRestore, ErrorKind, FinishRestore, GroupPlacement, GroupStanding, MetaRestore,
    MetaState, RestoreCheckpointEvent, RestoreCheckpointRequest, RestoreCommitted, RestoreDone,
};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::lineage::is_splitting;
use super::target::open_target;
use crate::config::ServerConfig;
use crate::error::RequestError;
use crate::meta::state::serving;
use crate::meta::{bookkeeping, jobs, namespaces, table_restore};
use crate::model::KeyRange;
use crate::model::needed_cluster_version;
use crate::node::group::{Proposer, VersionGate};
use crate::node::peer::Liveness;
use crate::node::replica::MetaView;
use crate::process::ticker::sleep_unless;
use filling::Filler;
use plan::Plan;
use some_tables::TableRestorer;

mod ages;
pub(super) mod filling;
pub(super) mod moved_rows;
mod namespace;
mod plan;
pub(super) mod some_tables;

/// For every node to say that it knows what a restore is.
const RAISE_WITHIN: Duration = Duration::from_secs(20);
/// For a command to the meta group.
const META_WITHIN: Duration = Duration::from_secs(20);
/// For groups to be made, and to have leaders.
const MADE_WITHIN: Duration = Duration::from_secs(60);
/// For a group to take its seal; with `force` it is given up then.
const SEALED_WITHIN: Duration = Duration::from_secs(10);
/// For what is given up.
const ABORT_WITHIN: Duration = Duration::from_secs(5);

/// Between two proposals to a frozen group.
const THAW_POLL: Duration = Duration::from_millis(50);

/// Where the events go.
pub(crate) type RestoreEvents = mpsc::Sender<Result<RestoreCheckpointEvent, tonic::Status>>;

/// Which restore this node coordinates, if any: its agent leaves that one alone.
#[derive(Debug, Default, Clone)]
pub(crate) struct Restoring(Arc<Mutex<Option<u64>>>);

/// It is coordinated as long as this lives.
#[derive(Debug)]
struct Coordinating(Restoring);

impl Restoring {
    /// `None` while another is.
    fn begin(&self, id: u64) -> Option<Coordinating> {
        let mut known = self.0.lock();
        if known.is_some() {
            return None;
        }
        *known = Some(id);
        Some(Coordinating(self.clone()))
    }
}

impl Drop for Coordinating {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

async fn tell(events: &RestoreEvents, event: Event) -> Result<(), RequestError> {
    let sent = events.send(Ok(RestoreCheckpointEvent { event: Some(event) })).await;
    sent.map_err(|_| RequestError::new(ErrorKind::Withdrawn, "restore cancelled: the client disconnected"))
}

fn another_is_under_way() -> RequestError {
    RequestError::new(
        ErrorKind::Unavailable,
        "another restore is in progress on this node: try again when it ends",
    )
    .retry_soon()
}

/// Proposes until the deadline. A restore cancels splits, but a group that one has frozen refuses commands until its leader thaws it.
async fn propose_once_thawed(
    proposer: &Proposer,
    group: u64,
    command: &ShardCommand,
    deadline: Instant,
) -> Result<(), RequestError> {
    loop {
        match proposer.propose_to_shard(group, command, deadline).await {
            Err(error) if error.kind() == ErrorKind::Unavailable && Instant::now() + THAW_POLL < deadline => {
                tokio::time::sleep(THAW_POLL).await;
            }
            outcome => return outcome,
        }
    }
}

/// Whether a restore of a whole scope brings local state, or has to remove bookkeeping.
fn needs_whole_jobs(state: &MetaState, scope: &Scope, content: &Content) -> bool {
    let present = namespaces::tables(state, scope)
        .map(table_restore::name_of)
        .chain(namespaces::jobs(state, scope).map(jobs::name_of));
    let is_saved = |name: &str| {
        content.tables.iter().any(|table| table.name == name)
            || content.jobs.iter().any(|job| job.name == name)
    };
    content.jobs.iter().any(|job| !job.local_states.is_empty())
        || present.filter(|name| bookkeeping::has(name)).any(|name| !scope.local(name).is_some_and(is_saved))
}

/// The state to check a request against. A dry run must not raise the cluster version, and assumes what a real one would.
fn state_for(view: &MetaView, request: &RestoreCheckpointRequest) -> Arc<MetaState> {
    let mut state = view.meta_state();
    if request.dry_run && state.cluster_version < CLUSTER_VERSION_WHOLE_JOBS {
        Arc::make_mut(&mut state).cluster_version = CLUSTER_VERSION_WHOLE_JOBS;
    }
    state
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

/// Coordinates restores.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub(crate) struct Restorer {
    config: Arc<ServerConfig>,
    restoring: Restoring,
    liveness: Arc<Liveness>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
    filler: Arc<Filler>,
    table_restorer: Arc<TableRestorer>,
}

impl Restorer {
    /// Runs until `stop`: on the meta leader, finishes or aborts restores whose coordinator is gone.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, Duration::from_millis(200)).await {
            if self.view.ready_term().is_some() {
                self.tend_restore().await;
            }
        }
    }

    /// Restores a checkpoint of the first of `scopes` into the second, in the cluster that this node leads.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; INVALID for a name, a target or numbers; CORRUPT when the checkpoint is not what its manifest says; CONFLICT
    /// when something is in the cluster that the checkpoint has nothing for; UNAVAILABLE when groups or the target do not answer. Unless
    /// the stream has said that it is committed, nothing has changed.
    pub(crate) async fn restore_checkpoint_here(
        &self,
        scopes: (&Scope, &Scope),
        request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        let name = request.name.clone();
        let restored = self.restore_checkpoint_of(scopes, request, events).await;
        if let Err(error) = &restored {
            tracing::warn!(name, %error, "restore failed");
        }
        restored
    }

    async fn restore_checkpoint_of(
        &self,
        (source, scope): (&Scope, &Scope),
        mut request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let raise_until = Instant::now() + RAISE_WITHIN;
        self.versions.require_cluster_version(CLUSTER_VERSION_RESTORES, raise_until).await?;
        request.url = source.location(&request.url);
        let target = open_target(&self.config, &request.url).await?;
        let mut plan = Plan::of(&target, &request).await?;
        namespace::adopt(&mut plan.content, source, scope)?;
        let is_wanted = |name: &String| request.tables.is_empty() || request.tables.contains(name);
        let (state, jobs) =
            (self.view.meta_state(), if request.tables.is_empty() { plan.content.jobs.len() } else { 0 });
        let wanted: Vec<_> = plan.reports().into_iter().filter(|table| is_wanted(&table.name)).collect();
        namespace::check_quota(&state, scope, &wanted, jobs)?;
        let is_cluster = scope.is_all()
            || (scope.is_default() && !source.is_all() && namespaces::has_everything(&state, scope));
        let needs_version_7 = source.is_all()
            || plan.content.tables.iter().any(|table| {
                let version = table.decode().map_or(0, |definition| needed_cluster_version(&definition));
                is_wanted(&table.name)
                    && (plan.ages.are_needed_for(table.number) || version >= CLUSTER_VERSION_EXACT_COPIES)
            });
        if needs_version_7 && !request.dry_run {
            // Nodes that are lost must not block the restore that makes up for them.
            let is_asked = |node| !request.force || self.liveness.hears_of(node);
            self.versions
                .require_of(CLUSTER_VERSION_EXACT_COPIES, is_asked, Instant::now() + RAISE_WITHIN)
                .await?;
        }
        if request.tables.is_empty() && !request.dry_run && needs_whole_jobs(&state, scope, &plan.content) {
            let is_asked = |node| !request.force || self.liveness.hears_of(node);
            let (version, until) = (CLUSTER_VERSION_WHOLE_JOBS, Instant::now() + RAISE_WITHIN);
            self.versions.require_of(version, is_asked, until).await?;
            self.view.wait_for_meta(until, |state| state.cluster_version >= version).await;
        }
        if !request.tables.is_empty() || !is_cluster {
            return self.table_restorer.restore_some_tables(scope, (&target, &plan), &request, events).await;
        }
        if plan.content.jobs.iter().any(|job| !job.data.is_empty()) {
            self.versions
                .require_cluster_version(CLUSTER_VERSION_ELASTIC_JOBS, Instant::now() + RAISE_WITHIN)
                .await?;
        }
        let answering = self.filler.answering_nodes().await;
        let (begin, outline) = plan.begin(&state_for(&self.view, &request), &answering, &request)?;
        if request.dry_run {
            plan.look_at_files(&target, &[]).await?;
        }
        tell(events, Event::Plan(outline)).await?;
        if request.dry_run {
            return Ok(());
        }
        if !request.force {
            // Here too: what is filled in vain may take hours.
            self.expect_sealable().await?;
        }
        let id = begin.id;
        let coordinating = self.restoring.begin(id).ok_or_else(another_is_under_way)?;
        self.proposer.propose_meta(Command::BeginRestore(begin), Instant::now() + META_WITHIN).await?;
        let mut groups = Vec::new();
        let built = tokio::select! {
            built = self.build(&plan, &request, (id, &mut groups), events) => built,
            () = events.closed() => {
                Err(RequestError::new(ErrorKind::Withdrawn, "restore cancelled: the client disconnected"))
            }
        };
        if let Err(error) = built {
            self.give_restore_up((id, &groups), error).await?;
        }
        // Somebody may not want to know any more: it is finished anyway.
        let _ = tell(events, Event::Committed(RestoreCommitted {})).await;
        fail::fail_point!("restore::committed");
        let since = Instant::now();
        self.roll_forward(id).await?;
        let away_ms = since.elapsed().as_secs_f64() * 1e3;
        drop(coordinating);
        let state = self.view.meta_state();
        tell(events, Event::Done(RestoreDone { away_ms, ..plan.done(&state) })).await
    }

    /// Gives a restore up that failed, and answers its error; unless it turns out to be committed, although nobody heard of it. `built` are
    /// its groups.
    async fn give_restore_up(
        &self,
        (id, built): (u64, &[GroupPlacement]),
        error: RequestError,
    ) -> Result<(), RequestError> {
        let abort = Command::AbortRestore(AbortRestore { id });
        match self.proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
            Ok(_) => {
                // This node may have stood still behind the commit, and another have finished it since: then there was nothing to give up.
                let is_over = |state: &MetaState| id_of(state.restore.as_ref()) != Some(id);
                self.view.wait_for_meta(Instant::now() + ABORT_WITHIN, is_over).await;
                if serve(&self.view.meta_state(), built) { Ok(()) } else { Err(error) }
            }
            Err(problem) if problem.kind() == ErrorKind::Conflict => Ok(()),
            Err(problem) => {
                let what = format!(
                    "{error}; aborting the restore also failed: {problem}. The meta group's leader will \
                     abort it, or finish it if it was committed: check `evershardctl status`"
                );
                Err(RequestError::new(error.kind(), what))
            }
        }
    }

    /// Everything up to the point of no return, including it. `groups` become those that are built.
    async fn build(
        &self,
        plan: &Plan,
        request: &RestoreCheckpointRequest,
        (id, groups): (u64, &mut Vec<GroupPlacement>),
        events: &RestoreEvents,
    ) -> Result<(), RequestError> {
        let is_known = |state: &MetaState| id_of(state.restore.as_ref()) == Some(id);
        self.view.wait_for_meta(Instant::now() + META_WITHIN, is_known).await;
        let state = self.view.meta_state();
        let restore = state.restore.clone().filter(|_| is_known(&state)).ok_or_else(|| {
            RequestError::new(ErrorKind::Unavailable, "the restore was aborted before it began").retry_soon()
        })?;
        *groups = building(&state);
        fail::fail_point!("restore::begun");
        let groups = &groups[..];
        // The first commands that the new groups take.
        let tables = restore.begun.iter().flat_map(|begun| &begun.tables);
        let tables = tables.map(|table| (table.clone(), plan.ages.is_ordered(table.number))).collect();
        self.table_restorer.tell_definitions(groups, tables).await?;
        let found = self.filler.fill(plan, request, (groups, &restore), events).await?;
        plan.check(&found)?;
        let jobs = plan.content.jobs.iter().map(|job| job.number);
        let jobs: Vec<(u64, u64)> = jobs.zip(restore.job_numbers.iter().copied()).collect();
        let ages = |group: &GroupPlacement| {
            let keys = KeyRange { start: group.range_start, end: group.range_end };
            plan.content.tables.iter().filter_map(|table| plan.ages.of(table.number, keys, &jobs)).collect()
        };
        self.table_restorer.resume_ages(groups, ages).await?;
        fail::fail_point!("restore::filled");
        if !request.force {
            self.expect_sealable().await?;
        }
        let commit = Command::CommitRestore(CommitRestore { id });
        self.proposer.propose_meta(commit, Instant::now() + META_WITHIN).await?;
        Ok(())
    }

    /// Finishes a restore that is committed. May be done again, by anybody.
    async fn roll_forward(&self, id: u64) -> Result<(), RequestError> {
        self.view
            .wait_for_meta(Instant::now() + META_WITHIN, |state| {
                id_of(state.restore.as_ref()) != Some(id)
                    || state.restore.as_ref().is_some_and(|r| r.committed)
            })
            .await;
        let state = self.view.meta_state();
        let Some(restore) = state.restore.as_ref().filter(|_| id_of(state.restore.as_ref()) == Some(id))
        else {
            // Somebody else has finished it.
            return Ok(());
        };
        let force = restore.begun.as_ref().is_some_and(|begun| begun.force);
        try_join_all(serving(&state).map(|group| self.seal(group.group, force))).await?;
        fail::fail_point!("restore::sealed");
        // A push of before that is still on its way finds its session ended; and no load comes after it.
        let entry = ShardCommand::Sessions { floor: restore.session_floor, live: Vec::new() };
        let (deadline, entry) = (Instant::now() + META_WITHIN, &entry);
        let built = building(&state);
        try_join_all(built.iter().map(|group| self.proposer.propose_to_shard(group.group, entry, deadline)))
            .await?;
        fail::fail_point!("restore::opened");
        let finish = Command::FinishRestore(FinishRestore { id });
        self.proposer.propose_meta(finish, Instant::now() + META_WITHIN).await?;
        let is_over = |state: &MetaState| id_of(state.restore.as_ref()) != Some(id);
        self.view.wait_for_meta(Instant::now() + META_WITHIN, is_over).await;
        let name = restore.begun.as_ref().map_or("", |begun| &begun.name);
        tracing::info!(name, "checkpoint restored; the new shards are serving");
        Ok(())
    }

    /// Sees that every group that serves takes a command, as it will have to take its seal.
    async fn expect_sealable(&self) -> Result<(), RequestError> {
        // It names no table, and changes nothing.
        let nothing = ShardCommand::Evict { table: 0, clock_ms: 0, step: 0, rows: Vec::new() };
        let (state, deadline, nothing) = (self.view.meta_state(), Instant::now() + SEALED_WITHIN, &nothing);
        // A group that is being split may be removed any moment. It is checked once the restore has cancelled the split.
        let asked = serving(&state)
            .filter(|group| !is_splitting(&state, group.group))
            .map(|group| propose_once_thawed(&self.proposer, group.group, nothing, deadline));
        try_join_all(asked).await.map(drop).map_err(|error| {
            let what = format!(
                "{error}. The restore cannot stop writes to this shard, and nothing has changed: bring its \
                 nodes back, or discard the shard and its data with --force"
            );
            RequestError::new(error.kind(), what)
        })
    }

    async fn seal(&self, group: u64, force: bool) -> Result<(), RequestError> {
        match propose_once_thawed(&self.proposer, group, &ShardCommand::Seal, Instant::now() + SEALED_WITHIN)
            .await
        {
            Err(error) if force => {
                tracing::warn!(
                    group, %error,
                    "forced restore: discarding a group that could not be sealed against writes"
                );
                Ok(())
            }
            sealed => sealed,
        }
    }

    /// What the meta leader's agent does for a restore whose coordinator is gone: it is finished if it is committed, else given up.
    pub(super) async fn tend_restore(&self) {
        let state = self.view.meta_state();
        if table_restore::running(&state).is_some() {
            if let Some(_coordinating) = self.restoring.begin(0) {
                self.table_restorer.drop_tables_left_behind(&state).await;
            }
            return;
        }
        let Some((restore, id)) = state.restore.as_ref().zip(id_of(state.restore.as_ref())) else { return };
        let Some(_coordinating) = self.restoring.begin(id) else { return };
        if restore.committed {
            if let Err(error) = self.roll_forward(id).await {
                tracing::warn!(%error, "cannot finish a committed restore; retrying");
            }
            return;
        }
        tracing::warn!("aborting an interrupted restore that was not committed; nothing has changed");
        let abort = Command::AbortRestore(AbortRestore { id });
        if let Err(error) = self.proposer.propose_meta(abort, Instant::now() + ABORT_WITHIN).await {
            tracing::warn!(%error, "cannot abort an interrupted restore; retrying");
        }
    }
}

fn id_of(restore: Option<&MetaRestore>) -> Option<u64> {
    restore?.begun.as_ref().map(|begun| begun.id)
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
        let state = |groups| MetaState { groups, ..MetaState::default() };
        let old = group(1, GroupStanding::Serving);
        let filled = state(vec![old.clone(), group(2, GroupStanding::Building)]);
        let built = building(&filled);
        assert!(!serve(&filled, &built));
        assert!(!serve(&state(vec![old]), &built), "given up");
        assert!(serve(&state(vec![group(2, GroupStanding::Serving)]), &built));
    }
}
