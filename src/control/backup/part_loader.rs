//! Filling a group that a restore has made, on its leader: rows come from the target and go into the group's log.
//!
//! ```text
//! the state beside the rows -> tables in turn: batches of the merged links -> entries of a push's length, some in flight -> all applied
//!   -> the requested tables counted and digested as it is now
//! ```
//!
//! Invariants:
//! - it may be done again, by another leader, from the start: an entry puts in what is there already;
//! - what is answered was found in the rows, not counted on the way. Asked for no tables it loads nothing, and counts what there is.
//!
//! Memory: a few entries, and what the reader has open.
//!
//! Not here: what an entry does (`apply::load`), who is asked (`restores`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::reader::{Batch, Selection, TableRows};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_model::CommandOutcome;
use evershard_node::error::RequestError;
use evershard_node::replica::{Replicas, ShardReplica};
use evershard_proto::limits::PUSH_BODY_BYTES_MAX;
use evershard_proto::load_body::{LoadBodyBuilder, LoadShape};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::load_part_event::Event;
use evershard_proto::v1::{ErrorKind, LoadDone, LoadPartEvent, LoadPartRequest, PartProgress, PartTable};
use evershard_raft::{Answer, ProposeError};
use evershard_shard::own_scans;
use tokio::sync::mpsc;

use super::target::{open_target, target_error};

/// Entries whose answers are still to come.
const IN_FLIGHT: usize = 16;
/// For an entry to be applied: rows may have to wait for room in memory.
const APPLIED_WITHIN: Duration = Duration::from_secs(30);
/// A shard of many gigabytes is counted for minutes, and where it has a small part of the keys of long files, these go by for as long.
const TOLD_EVERY: Duration = Duration::from_secs(5);
/// For room in the log.
const PAUSE: Duration = Duration::from_millis(5);

/// Where the events go.
pub(crate) type LoadEvents = mpsc::Sender<Result<LoadPartEvent, tonic::Status>>;

/// Entries on their way into the log.
struct Loader {
    replica: Arc<ShardReplica>,
    answers: VecDeque<Answer>,
    rows: u64,
    bytes: u64,
}

/// Loads one shard from a checkpoint.
#[derive(new)]
pub struct PartLoader {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
}

impl PartLoader {
    /// Fills a group that this node leads, and says what is in it then.
    ///
    /// # Errors
    /// UNKNOWN_GROUP, NOT_LEADER; INVALID or CORRUPT for what is at the target; UNAVAILABLE when the group or the target cannot.
    pub async fn load_part_here(
        &self,
        request: LoadPartRequest,
        events: &LoadEvents,
    ) -> Result<(), RequestError> {
        let (group, first_table) = (request.group, request.first_counted_table);
        let replica = self.replicas.shard(group)?;
        replica.raft.lease().await.map_err(|error| RequestError::from_not_serving(group, &error))?;
        let machine = Arc::clone(&replica.machine);
        let mut loader = Loader { replica, answers: VecDeque::new(), rows: 0, bytes: 0 };
        tokio::select! {
            loaded = loader.load(&self.config, request, events) => loaded?,
            () = events.closed() => return Ok(()),
        }
        fail::fail_point!("part_loader::loaded");
        let is_wanted = events.clone();
        let mut digests = tokio::task::spawn_blocking(move || {
            own_scans::table_digests(&machine, first_table, &mut || !is_wanted.is_closed())
        });
        let tables = loop {
            match tokio::time::timeout(TOLD_EVERY, &mut digests).await {
                Ok(counted) => break counted.map_err(|_| internal(group, "counting the rows panicked"))?,
                // Whoever asked gives up who is silent.
                Err(_) => loader.tell(events),
            }
        };
        let tables = tables.map_err(|reason| {
            let what = format!("group {group}: the replica {reason}");
            RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon()
        })?;
        let table = |table: &evershard_shard::CutTable| PartTable {
            table: table.table,
            rows: table.rows,
            digest: table.digest.to_u128().to_le_bytes().to_vec().into(),
        };
        let done = LoadDone { tables: tables.iter().map(table).collect() };
        // Who is gone does not want to know.
        let _ = events.send(Ok(LoadPartEvent { event: Some(Event::Done(done)) })).await;
        Ok(())
    }
}

/// The checkpoint that a request names, unless it was replaced since.
pub(super) async fn open_checkpoint(
    config: &ServerConfig,
    request: &LoadPartRequest,
) -> Result<(Target, Content), RequestError> {
    let name: CheckpointName =
        request.name.parse().map_err(|error| RequestError::new(ErrorKind::Invalid, format!("{error}")))?;
    let target = open_target(config, &request.url).await?;
    let mut content = target.get_manifest(&name).await.map_err(|error| target_error(&error))?;
    if content.created_ms != request.created_ms {
        let what = format!("checkpoint {name} was replaced during the restore: try again");
        return Err(RequestError::new(ErrorKind::Conflict, what));
    }
    evershard_checkpoint::forget::hide(&target, &mut content).await.map_err(|error| target_error(&error))?;
    Ok((target, content))
}

fn send(events: &LoadEvents, progress: PartProgress) {
    // Who does not take them in time does without.
    let _ = events.try_send(Ok(LoadPartEvent { event: Some(Event::Progress(progress)) }));
}

/// The next rows. `tell` hears now and then that there are none yet, as long as something is read.
async fn next_batch(
    target: &Target,
    rows: &mut TableRows,
    batch: &mut Batch,
    tell: impl Fn(),
) -> Result<bool, TargetError> {
    let mut next = std::pin::pin!(rows.next_batch(batch));
    let mut read = target.bytes_read();
    loop {
        if let Ok(found) = tokio::time::timeout(TOLD_EVERY, &mut next).await {
            return found;
        }
        let now = target.bytes_read();
        if now > read {
            tell();
        }
        read = now;
    }
}

fn internal(group: u64, what: &str) -> RequestError {
    RequestError::new(ErrorKind::Internal, format!("group {group}: {what}")).in_group(group)
}

impl Loader {
    fn group(&self) -> u64 {
        self.replica.listed.group
    }

    async fn load(
        &mut self,
        config: &ServerConfig,
        request: LoadPartRequest,
        events: &LoadEvents,
    ) -> Result<(), RequestError> {
        let (target, content) = open_checkpoint(config, &request).await?;
        if let Some(state) = request.state {
            self.put(ShardCommand::LoadState(state)).await?;
        }
        let (first, last) = (self.replica.listed.range_start, self.replica.listed.range_end);
        for table in &request.tables {
            let schema = self.replica.reader.schema(table.number).ok_or_else(|| {
                RequestError::new(
                    ErrorKind::Invalid,
                    format!("group {} has no table {}", self.group(), table.number),
                )
            })?;
            let shape = schema.shape();
            let shape = LoadShape { dim: shape.dim, state: shape.state, notes: shape.notes };
            let selection = Selection { keys: first..=last, counting: true };
            let mut rows = TableRows::new(&target, &content, table.number, selection);
            let (mut batch, mut entry) = (Batch::default(), LoadBodyBuilder::new(table.number, shape));
            loop {
                let progress = PartProgress { rows: self.rows, bytes: self.bytes };
                let tell = || send(events, progress);
                let next = next_batch(&target, &mut rows, &mut batch, tell).await;
                if !next.map_err(|error| target_error(&error))? {
                    break;
                }
                let found = rows.shape().map(|found| (found.dim, found.state, found.notes));
                if found != Some((shape.dim, shape.state, shape.notes)) {
                    let what =
                        format!("rows of table {} have the shape {found:?}, not {shape:?}", schema.name());
                    return Err(RequestError::new(ErrorKind::Corrupt, what));
                }
                for row in batch.rows() {
                    entry.push((row.key, row.head.steps, row.head.flags), &[row.values, row.notes]);
                    self.rows += u64::from(row.head.is_live());
                    self.bytes += 4 * (row.values.len() + row.notes.len()) as u64;
                    if entry.bytes() >= PUSH_BODY_BYTES_MAX {
                        let full = std::mem::replace(&mut entry, LoadBodyBuilder::new(table.number, shape));
                        self.put(ShardCommand::Load(full.finish())).await?;
                        self.tell(events);
                    }
                }
                // Reading and laying out is work, and others want to work, too.
                tokio::task::yield_now().await;
            }
            if !entry.is_empty() {
                self.put(ShardCommand::Load(entry.finish())).await?;
            }
            self.tell(events);
        }
        while !self.answers.is_empty() {
            self.take_answer().await?;
        }
        Ok(())
    }

    fn tell(&self, events: &LoadEvents) {
        send(events, PartProgress { rows: self.rows, bytes: self.bytes });
    }

    async fn put(&mut self, command: ShardCommand) -> Result<(), RequestError> {
        let command = command.encode();
        let deadline = Instant::now() + APPLIED_WITHIN;
        if self.answers.len() >= IN_FLIGHT {
            self.take_answer().await?;
        }
        loop {
            match self.replica.raft.propose(command.clone()) {
                Ok(answer) => {
                    self.answers.push_back(answer);
                    return Ok(());
                }
                Err(ProposeError::Exhausted { .. }) if Instant::now() < deadline => {
                    if self.answers.is_empty() {
                        tokio::time::sleep(PAUSE).await;
                    } else {
                        self.take_answer().await?;
                    }
                }
                Err(error) => return Err(RequestError::from_propose(self.group(), &error)),
            }
        }
    }

    async fn take_answer(&mut self) -> Result<(), RequestError> {
        let group = self.group();
        let Some(answer) = self.answers.pop_front() else { return Ok(()) };
        let answer = tokio::time::timeout(APPLIED_WITHIN, answer).await.map_err(|_| {
            let what = format!("group {group} did not apply a load within {APPLIED_WITHIN:?}");
            RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon()
        })?;
        let answer = answer.map_err(|error| RequestError::from_propose(group, &error))?;
        match CommandOutcome::decode(&answer) {
            Ok(CommandOutcome::Done) => Ok(()),
            Ok(CommandOutcome::Closed) => {
                Err(RequestError::new(ErrorKind::Conflict, format!("group {group} serves already"))
                    .in_group(group))
            }
            Ok(other) => Err(internal(group, &format!("unexpected result of loading rows: {other:?}"))),
            Err(error) => Err(internal(group, &error.to_string())),
        }
    }
}
