//! Creating a checkpoint, on the meta group's leader.
//!
//! It walks: the target opened, marked as being written to, the checkpoint before found -> a replica of each shard asked to write its
//! part, a follower where possible; each says that it waits -> all shards cut while all jobs are held (`cutting`) -> parts come in ->
//! the manifest, the mark goes.
//!
//! Invariants:
//! - the shards' states belong together, in every mode: `cutting`;
//! - the manifest is written last: whatever fails before it, there is no checkpoint, and the one before stays the latest;
//! - the mark is there before anybody looks at what the target has, and until the manifest is: no prune takes away what is built upon.
//!
//! Not here: parts (`part_writer`, `evershard_shard::checkpoint`), what a manifest is (`evershard-checkpoint`).

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cutting::{Cutter, Moment, shard_cuts};
use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_meta::namespaces;
use evershard_meta::state::find_group;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::RecoveryEpoch;
use evershard_node::replica::MetaView;
use evershard_process::turns::Turns;
use evershard_proto::cluster_version::CLUSTER_VERSION_RELEASES;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::create_checkpoint_event::Event;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    CheckpointCut, CheckpointDone, CheckpointHeld, CheckpointProgress, CreateCheckpointEvent,
    CreateCheckpointRequest, ErrorKind, GroupPlacement, MetaState, ReplicaPlacement,
};
use evershard_storage::mutants::Mutant;
use evershard_telemetry::metric_definitions as metric;
use futures_util::future::try_join_all;
use parent::Parents;
use tokio::sync::{Semaphore, mpsc};
use turn::Turn;
use writer::Writer;

use super::Archive;
use super::lineage::split_of;
use super::target::{Markers, create_target, target_error};
use crate::job::Histories;

mod chains;
pub(super) mod content;
pub(super) mod cutting;
mod parent;
mod repeated;
mod superseded;
mod turn;
mod writer;

const RECORD_WITHIN: Duration = Duration::from_secs(20);
/// How often a checkpoint starts over because a replica that was writing went down, or a split or a move removed it.
const RESTARTS_MAX: u32 = 3;
/// A replica runs four such scans at a time, and a restore needs one. Further checkpoints wait, in order.
const CHECKPOINTS_AT_ONCE: usize = 3;
/// Those that run have deadlines of their own, but may write terabytes.
const TURN_WITHIN: Duration = Duration::from_hours(24);

/// Where the events go.
pub(crate) type Events = mpsc::Sender<Result<CreateCheckpointEvent, tonic::Status>>;

async fn tell(events: &Events, event: Event) -> Result<(), RequestError> {
    let sent = events.send(Ok(CreateCheckpointEvent { event: Some(event) })).await;
    sent.map_err(|_| disconnected())
}

fn disconnected() -> RequestError {
    RequestError::new(ErrorKind::Withdrawn, "checkpoint cancelled: the client disconnected")
}

/// Coordinates checkpoints.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Checkpointer {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    cutter: Arc<Cutter>,
    archive: Arc<Archive>,
    markers: Arc<Markers>,
    recovery: RecoveryEpoch,
    proposer: Arc<Proposer>,
    histories: Arc<Histories>,
    #[new(default)]
    parents: Parents,
    #[new(default)]
    running: parking_lot::Mutex<tokio_util::task::TaskTracker>,
    /// Of two requests for one name, the second must not set aside the checkpoint of the first.
    #[new(default)]
    renaming: Turns<Scope>,
    /// By target: one checkpoint at a time takes its place in the order.
    #[new(default)]
    placing: Turns<String>,
    #[new(
        value = "Semaphore::new(if Mutant::CheckpointsUnqueued.is_on() { 100 } else { CHECKPOINTS_AT_ONCE })"
    )]
    turns: Semaphore,
}

impl Checkpointer {
    /// Creates a checkpoint of a scope of the cluster that this node leads. `target` is the scope's, if the caller has opened it.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; INVALID for a name or a target; CONFLICT when there is one of this name; UNAVAILABLE when workers, shards
    /// or the target do not answer. There is no checkpoint then.
    pub async fn create_checkpoint_here(
        &self,
        scope: &Scope,
        request: CreateCheckpointRequest,
        target: Option<Target>,
        events: &Events,
    ) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        let name = request.name.clone();
        let created =
            self.markers.until_stop(self.create_checkpoint_of(scope, request, target, events)).await;
        match &created {
            // A recovery point is no backup.
            Ok(()) if scope.only().is_some() => tracing::debug!(name, "recovery point created"),
            Ok(()) => {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                metrics::gauge!(metric::LAST_CHECKPOINT_TIMESTAMP_SECONDS).set(now);
                tracing::info!(name, "checkpoint created");
            }
            Err(error) => tracing::warn!(name, %error, "checkpoint aborted"),
        }
        created
    }

    async fn create_checkpoint_of(
        &self,
        scope: &Scope,
        request: CreateCheckpointRequest,
        target: Option<Target>,
        events: &Events,
    ) -> Result<(), RequestError> {
        let root = request.url.clone();
        let request = CreateCheckpointRequest { url: scope.location(&root), ..request };
        let url = request.url.clone();
        let name: CheckpointName = request
            .name
            .parse()
            .map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))?;
        let target = match target {
            Some(target) => target,
            None => create_target(&self.config, &request.url).await?,
        };
        let target = target.tracked_by(self.markers.tasks.clone());
        {
            let _renaming = self.renaming.lock(scope).await;
            let state = namespaces::view(&self.view.meta_state(), scope);
            superseded::set_aside(&target, &name, &state, &request.jobs)
                .await
                .map_err(|error| target_error(&error))?;
        }
        if let Some(done) = repeated::find(&target, &name, &request).await {
            return tell(events, Event::Done(done)).await;
        }
        // Dropped on whatever way, it takes its mark away.
        let writing = target.begin_kept(&name).await.map_err(|error| target_error(&error))?;
        self.archive.begin(|| (self.view.meta_state().archive_fork, self.recovery.get())).await;
        if scope.only().is_none() {
            self.record_target(root).await?;
        }
        let _running = self.running.lock().token();
        let mut turn = Turn::new(&self.turns);
        tokio::select! {
            taken = tokio::time::timeout(TURN_WITHIN, turn.take()) => taken.map_err(|_| {
                let what = format!("other checkpoints have been running for {TURN_WITHIN:?}: try again");
                RequestError::new(ErrorKind::Unavailable, what)
            })?,
            () = events.closed() => return Err(disconnected()),
        };
        let earlier = self.parents.find(&target, (&self.view.meta_state(), scope), request.base).await;
        let earlier = earlier.map_err(|error| target_error(&error))?;
        // An erasure has taken rows out of that chain, which the shards may still have.
        let before = earlier.parent.as_deref().filter(|parent| parent.forgotten.erased.is_empty());
        let (moment, parts) = self.cut_and_write(scope, &request, before, &mut turn, events).await?;
        let (wait_ms, hold_ms) = (moment.times.wait_ms, moment.times.hold_ms);
        let mut content = content::content_of(&moment, (name, request), parts, before)?;
        content.archive.clone_from(&self.config.archive);
        content.first_maker =
            evershard_meta::lines::first_maker(&self.view.meta_state(), scope).unwrap_or_default().to_owned();

        // Only a restore reads a recovery point, and that brings the records.
        if scope.only().is_none() {
            let state = self.view.meta_state();
            super::forgetting::publish(&state, scope, &target).await.map_err(|error| target_error(&error))?;
        }
        fail::fail_point!("checkpoint::written");
        let finished = async {
            let _placing = self.placing.lock(&target.url().to_owned()).await;
            self.parents.place(&target, &mut content, moment.at_ms, &earlier).await?;
            let finished = writing.finish(&content).await;
            if let Some(before) = earlier.newest.filter(|_| finished.is_ok() && earlier.are_many) {
                target.announce(&content, before).await;
            }
            finished
        };
        finished.await.map_err(|error| target_error(&error))?;
        fail::fail_point!("checkpoint::finished");
        self.histories.add_checkpoint(&content, &url);
        let done = CheckpointDone {
            name: content.name.to_string(),
            bytes_total: content.bytes_total,
            bytes_added: content.bytes_added,
            hold_ms,
            wait_ms,
            shards: shard_cuts(&moment.cuts),
            incomplete: content.incomplete_jobs(),
            parent: content.parent.map_or(String::new(), |parent| parent.to_string()),
        };
        tell(events, Event::Done(done)).await
    }

    /// Forgotten ids then reach this target, and schedules that prune the archive spare the log that its checkpoints need.
    async fn record_target(&self, url: String) -> Result<(), RequestError> {
        let state = self.view.meta_state();
        let is_needed = !self.config.archive.is_empty() || state.cluster_version >= CLUSTER_VERSION_RELEASES;
        if is_needed && evershard_meta::targets::is_new(&state, &url) {
            self.proposer.propose_meta(Command::RecordTarget(url), Instant::now() + RECORD_WITHIN).await?;
        }
        Ok(())
    }

    /// Waits for the checkpoints that are in progress now. False if that takes too long.
    pub(super) async fn await_written(&self) -> bool {
        let running = std::mem::take(&mut *self.running.lock());
        running.close();
        tokio::time::timeout(TURN_WITHIN, running.wait()).await.is_ok()
    }

    async fn cut_and_write(
        &self,
        scope: &Scope,
        request: &CreateCheckpointRequest,
        mut before: Option<&Content>,
        turn: &mut Turn<'_>,
        events: &Events,
    ) -> Result<(Moment, Vec<evershard_proto::v1::PartDone>), RequestError> {
        let mut restarts = 0;
        loop {
            let mut moment = self.cutter.cut_at_one_moment(scope, request, before, turn).await?;
            let (wait_ms, hold_ms) = (moment.times.wait_ms, moment.times.hold_ms);
            tell(events, Event::Held(CheckpointHeld { wait_ms })).await?;
            tell(events, Event::Cut(CheckpointCut { hold_ms, shards: shard_cuts(&moment.cuts) })).await?;
            let error = match self.collect_parts(&mut moment.writers, events).await {
                Ok(parts) => return Ok((moment, parts)),
                Err(error) => error,
            };
            if error.kind() == ErrorKind::Corrupt && before.take().is_some() {
                tracing::warn!(%error, "cannot merge the files of earlier checkpoints; writing a full one");
                continue;
            }
            if moment.writers.iter().any(Writer::is_lost) && restarts < RESTARTS_MAX {
                restarts += 1;
                tracing::warn!(name = request.name, %error, "checkpoint restarts: a node that was writing went down");
                continue;
            }
            let Some(shard) = self.overtaken_shard(&moment, &error) else { return Err(error) };
            if restarts == RESTARTS_MAX {
                let what = format!("shard {shard} was split or moved while its rows were written: try again");
                return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
            }
            restarts += 1;
            tracing::info!(name = request.name, shard, "checkpoint restarts: a shard was split or moved");
        }
    }

    /// The shard of a failed part, if a split or a move has removed the replica that was writing it.
    fn overtaken_shard(&self, moment: &Moment, error: &RequestError) -> Option<u32> {
        let (state, group) = (self.view.meta_state(), error.0.group);
        let cut = moment.cuts.iter().find(|cut| cut.placement.group == group)?;
        let has_moved = find_group(&state, group)
            .is_some_and(|now| now.replicas.iter().all(|replica| replica.node != cut.node));
        (has_moved || split_of(&state, group).is_some()).then_some(cut.placement.shard)
    }

    async fn collect_parts(
        &self,
        writers: &mut [Writer],
        events: &Events,
    ) -> Result<Vec<evershard_proto::v1::PartDone>, RequestError> {
        let shards = u32::try_from(writers.len()).unwrap_or(u32::MAX);
        let progress = parking_lot::Mutex::new(vec![(0, 0, false); writers.len()]);
        let told = |number: usize, rows: u64, bytes: u64, is_done: bool| {
            let mut all = progress.lock();
            all[number] = (rows.max(all[number].0), bytes.max(all[number].1), is_done);
            let shards_done = u32::try_from(all.iter().filter(|part| part.2).count()).unwrap_or(u32::MAX);
            let rows = all.iter().map(|part| part.0).sum();
            let bytes = all.iter().map(|part| part.1).sum();
            CheckpointProgress { rows, bytes, shards_done, shards }
        };
        let parts = writers.iter_mut().enumerate().map(|(number, writer)| {
            let told = &told;
            async move {
                let tell = |progress| {
                    // Who does not take them in time does without.
                    let _ =
                        events.try_send(Ok(CreateCheckpointEvent { event: Some(Event::Progress(progress)) }));
                };
                let part = writer.part(|rows, bytes| tell(told(number, rows, bytes, false))).await?;
                tell(told(number, 0, 0, true));
                Ok::<_, RequestError>(part)
            }
        });
        tokio::select! {
            parts = try_join_all(parts) => parts,
            () = events.closed() => Err(disconnected()),
        }
    }
}

/// The nodes that hold a replica of a group, in the order in which they are asked to write: followers that stay, the
/// leader, the two ends of a move, and last those that are down.
fn writers_of(
    state: &MetaState,
    group: &GroupPlacement,
    leader: Option<u64>,
    is_up: impl Fn(u64) -> bool,
) -> Vec<(u64, String)> {
    let is_moving = |placed: &ReplicaPlacement| {
        placed.replaces != 0
            || placed.leaving
            || group.replicas.iter().any(|new| new.replaces == placed.replica)
    };
    let rank = |placed: &ReplicaPlacement| (is_moving(placed), Some(placed.node) == leader);
    let mut replicas: Vec<_> = group.replicas.iter().filter(|replica| replica.created).collect();
    replicas.sort_by_key(|placed| rank(placed));
    // Shards spread over the nodes.
    let followers = replicas.iter().filter(|placed| rank(placed) == (false, false)).count();
    if followers > 1 {
        replicas[..followers].rotate_left(group.shard as usize % followers);
    }
    replicas.sort_by_cached_key(|placed| !is_up(placed.node));
    let nodes = replicas.iter().filter_map(|placed| state.nodes.iter().find(|node| node.id == placed.node));
    nodes.map(|node| (node.id, node.address.clone())).collect()
}
