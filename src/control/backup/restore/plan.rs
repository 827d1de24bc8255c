//! What a restore is to do, from the manifest and the shards' small states; and whether it came out so.
//!
//! Not here: doing it (`restores`).

use std::collections::{BTreeMap, BTreeSet};

use evershard_checkpoint::manifest::{Ancestor, Content, Descent, Standing};
use evershard_checkpoint::target::Target;
use evershard_meta::state::serving;
use evershard_meta::steps::sums_steps;
use evershard_meta::{capacity, discarded, local_state, restore};
use evershard_model::KeyRange;
use evershard_node::error::RequestError;
use evershard_process::{now_ms, random_id};
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::digest::Digest;
use evershard_proto::state_table::Note;
use evershard_proto::v1::{
    BeginRestore, ErrorKind, JobData, JobDefinition, JobLineage, JobSteps, LoadedState, LocalStates, MetaJob,
    MetaRestore, MetaState, MetaWorker, PartTable, RestoreCheckpointRequest, RestoreDone, RestorePlan,
    RestoredTable, Rollback, ScheduleProgress, TableClock, TableDescription, WorkerState,
};
use evershard_shard::ShardMetadata;

use super::ages::Ages;
use super::outside_writes::Recorded;
use crate::backup::lineage::origin_of;
use crate::backup::target::target_error;

/// A checkpoint to restore, read as far as its manifest and small states.
pub(super) struct Plan {
    pub(super) content: Content,
    pub(super) ages: Ages,
    pub(super) outside_writes: Recorded,
    /// In a fork: the old number of the state table, and notes that replace the checkpoint's.
    pub(super) notes: Option<(u32, Vec<(Note, String)>)>,
    /// In a fork: the name of the run that is copied.
    pub(super) copy_of: String,
    /// How many records of forgotten ids the cluster had when the plan was made.
    pub(super) forgettings: usize,
    clock_ms: u64,
    /// By table.
    clocks: BTreeMap<u32, u64>,
    /// By encoding.
    job_data: BTreeMap<Vec<u8>, Result<JobData, prost::DecodeError>>,
}

impl Plan {
    pub(super) async fn of(
        target: &Target,
        mut content: Content,
        request: &RestoreCheckpointRequest,
        forgettings: usize,
    ) -> Result<Self, RequestError> {
        let name = content.name.clone();
        for job in content.jobs.iter_mut().filter(|_| request.no_schedules) {
            let definition = job.decode().map_err(|error| corrupt(&job.name, &error))?;
            job.definition = prost::Message::encode_to_vec(&JobDefinition {
                checkpoints: None,
                retention: None,
                ..definition
            });
        }
        let (mut clock_ms, mut clocks, mut ages) = (0, BTreeMap::new(), Ages::default());
        let mut outside_writes = Recorded::new();
        for shard in &content.shards {
            let bytes = target.read_state(&shard.state).await.map_err(|error| target_error(&error))?;
            let state = ShardMetadata::decode(&bytes).map_err(|error| {
                let what = format!("the state of shard {} of checkpoint {name}: {error}", shard.shard);
                RequestError::new(ErrorKind::Corrupt, what)
            })?;
            let keys = KeyRange { start: shard.first_key, end: shard.last_key };
            ages.add_shard(keys, &state);
            outside_writes.extend(state.outside_writes.map(|writes| (keys, writes)));
            clock_ms = clock_ms.max(state.clock_ms);
            for (table, clock) in state.clocks {
                let known = clocks.entry(table).or_insert(0);
                *known = clock.max(*known);
            }
        }
        // Indexing the partitions of a large stream takes long enough to miss keepalives.
        let encoded =
            Vec::from_iter(content.jobs.iter().map(|job| job.data.clone()).filter(|data| !data.is_empty()));
        let decode = |bytes: Vec<u8>| {
            let data = <JobData as prost::Message>::decode(&bytes[..]);
            (bytes, data)
        };
        let job_data =
            tokio::task::spawn_blocking(move || BTreeMap::from_iter(encoded.into_iter().map(decode)))
                .await
                .map_err(|error| {
                RequestError::new(ErrorKind::Internal, format!("cannot decode the jobs: {error}"))
            })?;
        Ok(Plan {
            content,
            ages,
            outside_writes,
            notes: None,
            copy_of: String::new(),
            forgettings,
            clock_ms,
            clocks,
            job_data,
        })
    }

    /// That the files of these tables are there, as long as they should be; those of all tables when none is named.
    pub(super) async fn look_at_files(&self, target: &Target, tables: &[String]) -> Result<(), RequestError> {
        let mut content = self.content.clone();
        if !tables.is_empty() {
            let wanted = content.tables.iter().filter(|table| tables.contains(&table.name));
            let wanted: BTreeSet<u32> = wanted.map(|table| table.number).collect();
            for link in content.shards.iter_mut().flat_map(|shard| &mut shard.links) {
                link.runs.retain(|run| wanted.contains(&run.table));
            }
        }
        target.look_at_all(&content).await.map_err(|error| target_error(&error))
    }

    /// The command that begins it, and what people hear of it before.
    ///
    /// # Errors
    /// What the meta group would refuse it for, as far as this node knows.
    pub(super) fn begin(
        &self,
        state: &MetaState,
        answering: &[u64],
        request: &RestoreCheckpointRequest,
    ) -> Result<(BeginRestore, RestorePlan), RequestError> {
        let shards = match request.shards {
            0 => u32::try_from(serving(state).count()).unwrap_or(u32::MAX),
            shards => shards,
        };
        let replicas = if request.replicas == 0 { state.replicas } else { request.replicas };
        let all: Vec<u64> = state
            .nodes
            .iter()
            .map(|known| known.id)
            .filter(|id| !evershard_meta::moves::is_draining(state, *id))
            .collect();
        if request.replicas as usize > all.len() {
            let what = format!("{replicas} replicas need as many nodes, the cluster has {}", all.len());
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        // A node that is down gets none, unless it is needed: it would have to come back before the group is whole.
        let up: Vec<u64> = all.iter().copied().filter(|id| answering.contains(id)).collect();
        let nodes = if up.len() >= (replicas as usize).min(all.len()) { up } else { all };
        let numbers = self.content.tables.iter().map(|table| table.number);
        let begin = BeginRestore {
            ordered: numbers.filter(|table| self.ages.is_ordered(*table)).collect(),
            id: (uuid::Uuid::new_v4().as_u128() as u64).max(1),
            name: self.content.name.to_string(),
            shards,
            replicas,
            tables: self.tables()?,
            jobs: self.jobs(state)?,
            force: request.force,
            keeps_replica_count: request.replicas == 0,
            nodes,
        };
        restore::check(state, &begin).map_err(|outcome| refused(&outcome))?;
        // Only if the caller has chosen the shape: a backup is never refused as it is.
        if request.shards > 0 {
            capacity::check_shape(begin.tables.len(), shards as usize)
                .map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        }
        let is_live = |worker: &&MetaWorker| worker.state() == WorkerState::Live;
        let fenced = state.jobs.iter().flat_map(|job| &job.workers).filter(is_live).count();
        let deleted = state.discarded.iter().filter(|run| !discarded::survives(state, run, &begin));
        let outline = RestorePlan {
            rows: self.content.tables.iter().map(|table| table.rows).sum(),
            bytes: self.content.bytes_total,
            shards,
            replicas,
            tables: self.reports(),
            jobs: self.content.jobs.iter().map(|job| job.name.clone()).collect(),
            incomplete: self.content.incomplete_jobs(),
            replaced_tables: u32::try_from(state.tables.len()).unwrap_or(u32::MAX),
            fenced_workers: u32::try_from(fenced).unwrap_or(u32::MAX),
            dropped_tables: Vec::new(),
            deleted_runs: deleted.map(|run| discarded::name_of(run).to_owned()).collect(),
        };
        Ok((begin, outline))
    }

    fn tables(&self) -> Result<Vec<TableDescription>, RequestError> {
        let table = |table: &evershard_checkpoint::manifest::TableEntry| {
            let definition = table.decode().map_err(|error| corrupt(&table.name, &error))?;
            let (number, definition_version) = (table.number, table.definition_version);
            Ok(TableDescription {
                number,
                definition: Some(definition),
                definition_version,
                ..Default::default()
            })
        };
        self.content.tables.iter().map(table).collect()
    }

    pub(super) fn jobs(&self, state: &MetaState) -> Result<Vec<MetaJob>, RequestError> {
        let at_unix_ms = now_ms();
        let has_histories = state.cluster_version >= CLUSTER_VERSION_HISTORIES;
        // Most readers of a manifest take its numbers for doubles.
        let branch = if has_histories { random_id() >> (u64::BITS - f64::MANTISSA_DIGITS) } else { 0 };
        let job = |job: &evershard_checkpoint::manifest::JobEntry| {
            let definition = job.decode().map_err(|error| corrupt(&job.name, &error))?;
            let ancestors = Descent::of(job).continued(Ancestor::of(job, self.content.rank().state_ms));
            let ancestors = ancestors.into_iter().filter(|_| job.id != 0).map(Into::into);
            let ranks = job.workers.last().map_or(0, |worker| worker.rank as usize + 1);
            if ranks != job.workers.len() {
                return Err(corrupt(&job.name, &"a rank is missing"));
            }
            let worker = |worker: &evershard_checkpoint::manifest::WorkerEntry| MetaWorker {
                state: match worker.standing {
                    Standing::Present => WorkerState::Absent,
                    Standing::Dead => WorkerState::Dead,
                    Standing::Done => WorkerState::Done,
                }
                .into(),
                clock: worker.clock,
                barriers: worker.barriers,
                cursor: worker.cursor.clone().into(),
                ..MetaWorker::default()
            };
            let step = if sums_steps(&definition) { job.step } else { 0 };
            let workers = job.workers.iter().map(worker).collect();
            let data = self.job_data.get(&job.data).cloned();
            let data = data.transpose().map_err(|error| corrupt(&job.name, &error))?;
            let LocalStates { states: local_states } =
                prost::Message::decode(&job.local_states[..]).map_err(|error| corrupt(&job.name, &error))?;
            local_states.iter().try_for_each(local_state::check).map_err(|what| corrupt(&job.name, &what))?;
            let rollback = Some(Rollback { step: job.step, at_unix_ms, branch });
            let lineage = Some(JobLineage {
                first_cluster: self.content.first_cluster_of(job).to_owned(),
                state_ms: self.content.rank().state_ms,
                ancestors: ancestors.collect(),
                first_name: if has_histories { job.first_name.clone() } else { String::new() },
                copy_of: String::new(),
            });
            let schedule = definition.checkpoints.as_ref();
            let schedule_progress = schedule.map(|it| {
                let is_inherited = self.content.maker() != origin_of(state);
                ScheduleProgress { url: it.url.clone(), step: job.step, is_inherited, ..Default::default() }
            });
            let definition = Some(definition);
            Ok(MetaJob {
                schedule_progress,
                definition,
                workers,
                step,
                data,
                local_states,
                rollback,
                lineage,
                id: job.id,
                ..MetaJob::default()
            })
        };
        self.content.jobs.iter().map(job).collect()
    }

    /// What every shard begins with: whichever keys it has, its steps and clocks are those of all.
    pub(super) fn loaded_state(&self, restore: &MetaRestore) -> LoadedState {
        let jobs = restore.begun.iter().flat_map(|begun| &begun.jobs).zip(&restore.job_numbers);
        LoadedState {
            clock_ms: self.clock_ms,
            clocks: self
                .clocks
                .iter()
                .map(|(table, clock)| TableClock { table: *table, clock: *clock })
                .collect(),
            steps: jobs
                .map(|(job, number)| JobSteps { job: *number, steps: job.step })
                .chain(restore.kept_runs.iter().copied())
                .filter(|job| job.steps > 0)
                .collect(),
        }
    }

    /// Holds what was found in the new groups to what the manifest says.
    ///
    /// # Errors
    /// CORRUPT, naming every table that differs.
    pub(super) fn check(&self, found: &[PartTable]) -> Result<(), RequestError> {
        let mut counted: BTreeMap<u32, (u64, Digest)> = BTreeMap::new();
        for part in found {
            let raw: Result<[u8; 16], _> = part.digest[..].try_into();
            let Ok(raw) = raw else {
                return Err(RequestError::new(ErrorKind::Internal, "a digest has the wrong length"));
            };
            let (rows, digest) = counted.entry(part.table).or_default();
            *rows += part.rows;
            *digest = digest.merge(Digest::from_u128(u128::from_le_bytes(raw)));
        }
        let mut differ = Vec::new();
        for table in &self.content.tables {
            let (rows, digest) = counted.remove(&table.number).unwrap_or_default();
            let digest = digest.to_string();
            if (rows, &digest) != (table.rows, &table.digest) {
                differ.push(format!(
                    "table {}: {rows} rows with digest {digest} were loaded, the manifest says {} with {}",
                    table.name, table.rows, table.digest
                ));
            }
        }
        differ.extend(counted.keys().map(|number| format!("table number {number} is not in the manifest")));
        if differ.is_empty() {
            return Ok(());
        }
        let (name, what) = (&self.content.name, differ.join("; "));
        Err(RequestError::new(ErrorKind::Corrupt, format!("checkpoint {name}: {what}")))
    }

    /// Every table, as people hear of it.
    pub(super) fn reports(&self) -> Vec<RestoredTable> {
        let report = |table: &evershard_checkpoint::manifest::TableEntry| {
            let definition = table.decode().ok();
            let schema =
                definition.and_then(|known| evershard_model::TableSchema::new(table.number, &known).ok());
            let schema = schema.map(|schema| schema.ordered(self.ages.is_ordered(table.number)));
            let floats = schema.map_or(0, |schema| schema.shape().floats() as u64);
            RestoredTable {
                name: table.name.clone(),
                number: table.number,
                rows: table.rows,
                bytes: table.rows * floats * 4,
                digest: table.digest.clone(),
            }
        };
        self.content.tables.iter().map(report).collect()
    }

    /// What people hear of it afterwards.
    pub(super) fn done(&self, state: &MetaState) -> RestoreDone {
        let tables = self.reports();
        RestoreDone {
            name: self.content.name.to_string(),
            shards: u32::try_from(serving(state).count()).unwrap_or(u32::MAX),
            replicas: state.replicas,
            rows: tables.iter().map(|table| table.rows).sum(),
            bytes: tables.iter().map(|table| table.bytes).sum(),
            tables,
            jobs: self.content.jobs.iter().map(|job| job.name.clone()).collect(),
            away_ms: 0.0,
            deleted_runs: Vec::new(),
            incomplete: self.content.incomplete_jobs(),
        }
    }
}

/// A refusal of the meta group, as the caller hears of it.
pub(super) fn refused(outcome: &evershard_proto::v1::MetaOutcome) -> RequestError {
    let named = i32::try_from(outcome.kind).ok().and_then(|kind| ErrorKind::try_from(kind).ok());
    let kind = match named {
        _ if outcome.conflict => ErrorKind::Conflict,
        None | Some(ErrorKind::Unspecified) => ErrorKind::Invalid,
        Some(kind) => kind,
    };
    RequestError::new(kind, outcome.error.clone())
}

pub(super) fn corrupt(name: &str, error: &dyn std::fmt::Display) -> RequestError {
    RequestError::new(ErrorKind::Corrupt, format!("{name:?} in the manifest: {error}"))
}
