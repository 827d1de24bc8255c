//! Replaying one shard of a checkpoint on this node, and writing its part of the new one. No replica of the shard has to be here.
//!
//! Invariants:
//! - one replay at a time: it has a store of its own, as large as the shard, and a bounded part of the memory;
//! - its folder goes with it, and a node that ends waits for that. After a crash it goes at the next start.
//!
//! Not here: replaying itself (`evershard_shard::checkpoint::replay`), who is asked, and for which point (`replays`).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::{ArchiveError, GroupArchive};
use evershard_checkpoint::manifest::{Content, LinkKind, ShardEntry};
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_model::KeyRange;
use evershard_node::disk::DiskWatch;
use evershard_node::error::RequestError;
use evershard_node::replica::{REPLAYS_FOLDER, Storage};
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::replay_part_event::Event;
use evershard_proto::v1::{ErrorKind, ReplayPartDone, ReplayPartEvent, ReplayPartRequest, ReplayedTable};
use evershard_shard::checkpoint::replay::{Reached, ReplayError, Revived, Stop, replay, revive};
use evershard_shard::checkpoint::{LINKS_MAX, Part, PartError, Written, write_part};
use evershard_shard::flush::DurableIndex;
use evershard_shard::memory::MemoryBudget;
use evershard_shard::{ShardMachine, ShardOptions, cut};
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::target::{open_archive, open_target, target_error};

/// Rows of a replay in memory, beside the node's own.
const MEMORY_BYTES: u64 = 512 << 20;
/// No replica has it.
const NO_REPLICA: u64 = 0;
/// For a replay to notice that its node ends, and for its folder to go.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// Where the events go.
pub(crate) type ReplayPartEvents = mpsc::Sender<Result<ReplayPartEvent, tonic::Status>>;

/// What a replay applies is in the archive: there is no log to wait for.
struct Archived;

impl DurableIndex for Archived {
    fn wait_durable(&self, _: u64) -> bool {
        true
    }

    fn bytes_since(&self, _: u64) -> u64 {
        0
    }
}

/// What this node replays. It owns a replay until nothing is left of it.
#[derive(Debug, Default)]
pub struct Replaying {
    one_at_a_time: Arc<tokio::sync::Mutex<()>>,
    left: TaskTracker,
    ends: CancellationToken,
}

impl Replaying {
    /// Gives up what is being replayed, and waits until its folder is gone. None begins any more.
    pub async fn end(&self) {
        self.ends.cancel();
        self.left.close();
        if tokio::time::timeout(ENDS_WITHIN, self.left.wait()).await.is_err() {
            tracing::warn!("a replay did not stop in time; its directory is removed at the next start");
        }
    }
}

/// A replay's folder, and its place with the flusher. Both go with it.
struct Scratch {
    storage: Arc<Storage>,
    group: u64,
    folder: PathBuf,
    machine: Option<Arc<ShardMachine>>,
    /// The next replay, and the node's end, wait until it is dropped.
    turn: Option<(OwnedMutexGuard<()>, TaskTrackerToken)>,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let (storage, group, folder) = (self.storage.clone(), self.group, std::mem::take(&mut self.folder));
        let (machine, turn) = (self.machine.take(), self.turn.take());
        // What is left goes at the next start.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            // A flush that finds its folder gone would take that for a failing disk, and end the node.
            storage.flusher.remove(group, NO_REPLICA).await;
            let removed = tokio::task::spawn_blocking(move || {
                drop(machine);
                std::fs::remove_dir_all(folder)
            });
            if let Ok(Err(error)) = removed.await {
                tracing::debug!(
                    group, %error,
                    "cannot remove a replay's directory; it is removed at the next start"
                );
            }
            drop(turn);
        });
    }
}

/// As the caller hears of it.
pub(super) fn replay_error(error: ReplayError) -> RequestError {
    let kind = match &error {
        ReplayError::Target(error) => return target_error(error),
        ReplayError::Archive(evershard_checkpoint::archive::ArchiveError::Target(error)) => {
            return target_error(error);
        }
        ReplayError::Past { .. } | ReplayError::Ends { .. } | ReplayError::Begins { .. } => {
            ErrorKind::Invalid
        }
        ReplayError::Store(_) | ReplayError::Shard(_) => ErrorKind::Unavailable,
        ReplayError::Unwanted => ErrorKind::Withdrawn,
        _ => ErrorKind::Corrupt,
    };
    RequestError::new(kind, error.to_string())
}

/// Replays one shard from the archive.
#[derive(new)]
pub struct PartReplayer {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    disk: Arc<DiskWatch>,
    #[new(default)]
    pub replaying: Arc<Replaying>,
}

impl PartReplayer {
    /// Replays a shard of a checkpoint, and writes its part.
    ///
    /// # Errors
    /// INVALID when the point is not within what checkpoint and archive have; CORRUPT when something of it is missing or damaged; UNAVAILABLE
    /// when this node or the target cannot.
    pub async fn replay_part_here(
        self: &Arc<Self>,
        request: ReplayPartRequest,
        events: &ReplayPartEvents,
    ) -> Result<(), RequestError> {
        let name: CheckpointName = request
            .name
            .parse()
            .map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))?;
        let target = open_target(&self.config, &request.url).await?;
        let archive = if request.archive.is_empty() {
            target.clone()
        } else {
            open_archive(&self.config, &request.archive).await?
        };
        let mut content = target.get_manifest(&name).await.map_err(|error| target_error(&error))?;
        if content.created_ms != request.created_ms {
            let what = format!("checkpoint {name} was replaced during the restore: try again");
            return Err(RequestError::new(ErrorKind::Conflict, what));
        }
        let target = target.at_version(content.cluster_version);
        let (source, shard) = shards_of(&request, &content)?;
        let mut scratch = self.begin_replay(&shard, source.files().map(|file| file.bytes).sum())?;
        content.shards = vec![source];
        let archive = GroupArchive::new(&archive, &content.log_name(), shard.group);
        if let Some(history) = content.history.filter(|history| history.cut != 0 && request.half.is_none()) {
            expect_cut(&archive, shard.cut, history.cut).await.map_err(|error| replay_error(error.into()))?;
        }
        let entries = match request.half {
            Some(_) => archive.entries_after(shard.cut),
            None => archive.entries(shard.cut, shard.term),
        };
        let stop = Stop {
            made_by_ms: content.created_ms,
            ..request.stop.as_ref().map(Stop::from).unwrap_or_default()
        };
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into());
        let (told, ends) = (events.clone(), self.replaying.ends.clone());
        let tell = move |reached: Reached| {
            // Who does not take them in time does without.
            let event = ReplayPartEvent { event: Some(Event::Entries(reached.entries)) };
            let _ = told.try_send(Ok(event));
            !told.is_closed() && !ends.is_cancelled()
        };
        let (this, from, of) = (self.clone(), target.clone(), shard.clone());
        let folder = scratch.folder.clone();
        let replayed = tokio::task::spawn_blocking(move || {
            let mut tell = tell;
            let machine = this.revive_here((&from, &content, &of), &folder, &|| tell(Reached::default()))?;
            scratch.machine = Some(machine.clone());
            let reached = replay(&machine, entries, &stop, deadline, &mut tell)?;
            // Not before the thread has ended: the folder is in use until then.
            Ok::<_, ReplayError>((scratch, machine, reached))
        });
        let replayed = replayed.await.map_err(|_| {
            RequestError::new(ErrorKind::Internal, format!("replaying shard {} panicked", request.shard))
        })?;
        // The store closes before its folder goes.
        let (_scratch, machine, reached) = replayed.map_err(|error| match error {
            ReplayError::Unwanted if self.replaying.ends.is_cancelled() => self.no_more_replays(),
            other => replay_error(other),
        })?;
        // A large store is read for longer than anybody waits in silence.
        let writes = |_: Written| {
            let event = ReplayPartEvent { event: Some(Event::Entries(reached.entries)) };
            let _ = events.try_send(Ok(event));
        };
        let scope = request.namespace.parse().unwrap_or_else(|_| Scope::all());
        let part = tokio::select! {
            part = write_replayed(&machine, &shard, &scope, &target, writes) => part?,
            () = events.closed() => return Ok(()),
            () = self.replaying.ends.cancelled() => return Err(self.no_more_replays()),
        };
        let event = ReplayPartEvent { event: Some(Event::Done(done(&machine, &shard, reached, &part)?)) };
        // Who is gone does not want to know.
        let _ = events.send(Ok(event)).await;
        Ok(())
    }

    /// Another node may do it.
    fn no_more_replays(&self) -> RequestError {
        let what = format!("node {} is shutting down", self.config.node_id);
        RequestError::new(ErrorKind::Unavailable, what)
    }

    fn begin_replay(self: &Arc<Self>, shard: &ShardEntry, bytes: u64) -> Result<Scratch, RequestError> {
        let unavailable = |what: String| RequestError::new(ErrorKind::Unavailable, what).retry_soon();
        let node = self.config.node_id;
        // Before the look: whoever ends the node waits for this one, or this one sees that it ends.
        let left = self.replaying.left.token();
        if self.replaying.ends.is_cancelled() {
            return Err(self.no_more_replays());
        }
        let one_at_a_time = Arc::clone(&self.replaying.one_at_a_time)
            .try_lock_owned()
            .map_err(|_| unavailable(format!("another shard is being replayed on node {node}")))?;
        // Rows are written once, and compacted; what is replayed comes on top.
        let needed = 2 * bytes;
        let disk = self.disk.view();
        if disk.free.bytes < needed.saturating_add(disk.mark.bytes) {
            let (free, shard) = (disk.free.bytes, shard.shard);
            return Err(unavailable(format!(
                "node {node} has {free} bytes free, replaying shard {shard} needs about {needed}"
            )));
        }
        let folder = self.config.data.join(REPLAYS_FOLDER).join(uuid::Uuid::new_v4().to_string());
        Ok(Scratch {
            storage: self.storage.clone(),
            group: shard.group,
            folder,
            machine: None,
            turn: Some((one_at_a_time, left)),
        })
    }

    fn revive_here(
        self: &Arc<Self>,
        (target, content, shard): (&Target, &Content, &ShardEntry),
        folder: &std::path::Path,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Arc<ShardMachine>, ReplayError> {
        let range = KeyRange { start: shard.first_key, end: shard.last_key };
        let options = ShardOptions {
            budget: MemoryBudget::new(MEMORY_BYTES),
            prefetches: self.storage.prefetcher.prefetches(),
            ..ShardOptions::new(range)
        };
        let revived = Revived { target, content, shard, node: self.config.node_id };
        let machine = revive(&revived, folder, (&self.storage.rocks, options), is_wanted)?;
        let group = shard.group;
        let on_failed = move |reason: String| {
            // Rows stay in memory; whoever writes the part reads the store, and fails.
            tracing::error!(group, reason, "cannot flush the shard being replayed");
        };
        self.storage.flusher.add(machine.clone(), Archived, Arc::new(|| ()), Arc::new(on_failed));
        Ok(machine)
    }
}

/// The shard that has the rows to start from, and the shard to replay. They differ for a half.
fn shards_of(
    request: &ReplayPartRequest,
    content: &Content,
) -> Result<(ShardEntry, ShardEntry), RequestError> {
    let invalid = |what: String| RequestError::new(ErrorKind::Invalid, what);
    if let Some(half) = &request.half {
        let entry = |json: &[u8]| {
            serde_json::from_slice::<ShardEntry>(json)
                .map_err(|error| invalid(format!("malformed shard in a replay request: {error}")))
        };
        return Ok((entry(&half.parent)?, entry(&half.shard)?));
    }
    let shard = content.shards.iter().find(|shard| shard.shard == request.shard);
    let shard = shard
        .ok_or_else(|| invalid(format!("checkpoint {} has no shard {}", content.name, request.shard)))?;
    Ok((shard.clone(), shard.clone()))
}

/// Writes what changed since the checkpoint's cut, or everything when its chain is long or, for a half, empty.
async fn write_replayed(
    machine: &ShardMachine,
    shard: &ShardEntry,
    scope: &Scope,
    target: &Target,
    tell: impl FnMut(Written),
) -> Result<Part, RequestError> {
    let unavailable = |what: String| {
        RequestError::new(ErrorKind::Unavailable, format!("group {}: {what}", shard.group))
            .in_group(shard.group)
    };
    let above = (1..LINKS_MAX).contains(&shard.links.len()).then_some(shard.cut);
    let (ticket, begun) =
        cut::cut_here(machine, 0, above).map_err(|reason| unavailable(format!("the replay {reason}")))?;
    write_part(ticket, begun, scope, target, tell).await.map_err(|error| match error {
        PartError::Target(error) => target_error(&error),
        other => unavailable(other.to_string()),
    })
}

fn done(
    machine: &ShardMachine,
    shard: &ShardEntry,
    reached: Reached,
    part: &Part,
) -> Result<ReplayPartDone, RequestError> {
    let json = |encoded: Result<Vec<u8>, serde_json::Error>| {
        encoded.map_err(|error| {
            RequestError::new(
                ErrorKind::Internal,
                format!("cannot encode the replayed shard as JSON: {error}"),
            )
        })
    };
    let table = |table: &evershard_shard::CutTable| ReplayedTable {
        table: table.table,
        rows: table.rows,
        digest: table.digest.to_u128().to_le_bytes().to_vec().into(),
    };
    let index = machine.applied().map_or(shard.cut, |position| position.index);
    // Nothing was replayed: the chain stays as it is.
    let is_same = index == shard.cut && part.link.kind == LinkKind::Delta;
    Ok(ReplayPartDone {
        link: if is_same { Vec::new() } else { json(serde_json::to_vec(&part.link))? }.into(),
        state: json(serde_json::to_vec(&part.state))?.into(),
        bytes_added: part.bytes_added,
        tables: part.tables.iter().map(table).collect(),
        index,
        term: part.term,
        time_ms: reached.time_ms,
    })
}

/// A checkpoint that was made after a rollback, while the archive was unreachable, names the abandoned history's log.
async fn expect_cut(archive: &GroupArchive, index: u64, id: u64) -> Result<(), ArchiveError> {
    match archive.entry(index).await.map(|entry| entry.map(|entry| ShardCommand::decode(&entry.payload))) {
        Ok(Some(Ok(ShardCommand::Cut { checkpoint, .. }))) if checkpoint == id => Ok(()),
        Ok(Some(_)) => Err(ArchiveError::History { group: archive.group(), index: index - 1 }),
        Err(ArchiveError::Target(error)) if error.is_temporary() => Err(error.into()),
        // The replay itself does not need that entry, and a prune may delete it.
        Ok(None) | Err(_) => Ok(()),
    }
}
