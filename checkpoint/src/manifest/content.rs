//! What a checkpoint is.

use std::collections::BTreeMap;

use evershard_proto::ancestry::origin;
use evershard_proto::precision::Precision;
use evershard_proto::v1::{JobDefinition, JobStream, RunPosition, TableDefinition};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::descent::Ancestor;
use super::marks::{Forgotten, Release};
use super::part::{FileEntry, ShardEntry};
use super::text;
use crate::name::CheckpointName;

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands over references")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The folder of a cluster's archived log. A cluster that has lost archived entries, as in a rollback, draws a `fork` and
/// continues in a new folder. So each folder holds one history.
#[must_use]
pub fn log_name(cluster: &str, fork: u64) -> String {
    if fork == 0 { cluster.to_owned() } else { format!("{cluster}.{fork:016x}") }
}

/// What a checkpoint is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Content {
    /// Its name, which is its file's name too.
    pub name: CheckpointName,
    /// When its files were complete: milliseconds since 1970, by the clock of who made it.
    pub created_ms: u64,
    /// Its place in the order of its target: a sequence number that stays near the wall-clock time of its state, because
    /// older builds take it for that. 0 up to release 0.3.0. Use [`Content::rank`] and [`Content::date_ms`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub state_ms: u64,
    /// The cluster that it is of.
    pub cluster: String,
    /// Which version of replicated behaviour that had.
    pub cluster_version: u32,
    /// How many replicas of it unsafe recoveries had given up. The entries after such a recovery may take the numbers of others that
    /// were lost: no cut after it can build upon one before.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recovery_epoch: u64,
    /// In ascending order of their numbers.
    pub tables: Vec<TableEntry>,
    /// In ascending order of their ranges.
    pub shards: Vec<ShardEntry>,
    /// Bytes of all its files.
    pub bytes_total: u64,
    /// Bytes of those that were uploaded for it.
    pub bytes_added: u64,
    /// The checkpoint whose files it builds upon. For people: all that is needed is named here.
    pub parent: Option<CheckpointName>,
    /// The training runs, in ascending order of their names.
    pub jobs: Vec<JobEntry>,
    /// What its maker says about it.
    pub metadata: BTreeMap<String, String>,
    /// How long workers were held, from the last one's arrival until all shards were cut and a quorum had confirmed it. Milliseconds.
    pub hold_ms: f64,
    /// How long was waited for workers to arrive, and for replicas that write. Milliseconds.
    pub wait_ms: f64,
    /// The URL to which its cluster archived the log, if that is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub archive: String,
    /// Where it stands in its cluster's history. From cluster version 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// If its tables were restored from another cluster: the first cluster of that descent. Use [`Content::line`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub first_maker: String,
    /// How it stands to the forgotten ids of its target.
    #[serde(default, skip_serializing_if = "Forgotten::is_blank")]
    pub forgotten: Forgotten,
    /// Set if it is a release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
}

/// Where a checkpoint stands in its cluster's history. A replayed one has the last three fields of its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The wall-clock time of its state, in milliseconds since 1970. Only for calendars.
    pub date_ms: u64,
    /// The random id in the shards' `Cut` entries; 0 if it was replayed beyond them.
    #[serde(with = "text::key")]
    pub cut: u64,
    /// See [`log_name`].
    #[serde(with = "text::key")]
    pub archive_fork: u64,
    /// The last entry of the meta group's log at the cut.
    pub meta_index: u64,
    /// Every lower group had been replaced by then, unless it served.
    pub horizon: u64,
}

/// A table as of the cut.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableEntry {
    /// Its name.
    pub name: String,
    /// Its permanent number, which ids are hashed with.
    pub number: u32,
    /// Its `v1::TableDefinition`, encoded. Kept as bytes: fields that this build does not know survive being read and written.
    #[serde(with = "text::base64")]
    pub definition: Vec<u8>,
    /// How often the definition was changed.
    pub definition_version: u64,
    /// Live rows over all shards.
    pub rows: u64,
    /// The digest of its rows over all shards, counting records too: 32 hexadecimal digits.
    pub digest: String,
}

/// A job as of the cut.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobEntry {
    /// Its name.
    pub name: String,
    /// Its permanent number in its cluster.
    pub number: u64,
    /// Its `v1::JobDefinition`, encoded.
    #[serde(with = "text::base64")]
    pub definition: Vec<u8>,
    /// The step that it has done: of a job without steps of its own, the lowest clock.
    pub step: u64,
    /// In ascending order of their ranks.
    pub workers: Vec<WorkerEntry>,
    /// Its `v1::JobData`, encoded. Empty unless it leases partitions.
    #[serde(default, with = "text::base64", skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<u8>,
    /// Its `v1::LocalStates`, encoded. Empty unless its workers keep local state.
    #[serde(default, with = "text::base64", skip_serializing_if = "Vec::is_empty")]
    pub local_states: Vec<u8>,
    /// The cluster in which it began, if it was restored since.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub first_cluster: String,
    /// The name under which it began, if it descends from a fork. From cluster version 16 on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub first_name: String,
    /// Random, and preserved by restores and, from cluster version 16 on, by forks. 0 if it was created below cluster version 10.
    #[serde(default, with = "text::key", skip_serializing_if = "is_zero")]
    pub id: u64,
    /// Of a job with an id: identifies its latest restore, if it had one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restore: u64,
    /// The restored checkpoints that it descends from. From cluster version 12 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
    /// The local state of its step is missing, so it cannot resume exactly from here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// A worker as of the cut.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerEntry {
    /// Its rank.
    pub rank: u32,
    /// Steps that it has ended.
    pub clock: u64,
    /// Barriers that it had come to by the end of the last of these steps.
    pub barriers: u64,
    /// Where it is in its data: its own words.
    #[serde(with = "text::base64")]
    pub cursor: Vec<u8>,
    /// Whether it was there.
    #[serde(default, skip_serializing_if = "Standing::is_present")]
    pub standing: Standing,
}

/// Whether a worker was there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// It was, or was to come.
    #[default]
    Present,
    /// It was not heard of for its lease.
    Dead,
    /// It had left: nobody waits for it.
    Done,
}

impl Standing {
    fn is_present(&self) -> bool {
        *self == Standing::Present
    }
}

impl Content {
    /// The precision and the dim of a table with 16-bit weights.
    #[must_use]
    pub fn half_of(&self, table: u32) -> Option<(Precision, u32)> {
        let definition = self.tables.iter().find(|entry| entry.number == table)?.decode().ok()?;
        Some((Precision::of(&definition), definition.dim)).filter(|(precision, _)| precision.is_half())
    }

    /// Every file that it needs, each once.
    #[must_use]
    pub fn files(&self) -> Vec<FileEntry> {
        let mut files: Vec<FileEntry> = self.shards.iter().flat_map(ShardEntry::files).collect();
        files.sort_by_key(|file| (file.kind, file.hash));
        files.dedup_by_key(|file| (file.kind, file.hash));
        files
    }

    /// What [`Content::bytes_total`] must be.
    #[must_use]
    pub fn sum_of_bytes(&self) -> u64 {
        self.files().iter().map(|file| file.bytes).sum()
    }

    /// The names of the jobs that are [incomplete](JobEntry::incomplete).
    #[must_use]
    pub fn incomplete_jobs(&self) -> Vec<String> {
        self.jobs.iter().filter(|job| job.incomplete).map(|job| job.name.clone()).collect()
    }

    /// The name of the archived log that continues it.
    #[must_use]
    pub fn log_name(&self) -> String {
        log_name(&self.cluster, self.history.map_or(0, |history| history.archive_fork))
    }

    /// Names the cluster that made it. Unlike `cluster`, this differs between two clusters with the same settings.
    #[must_use]
    pub fn maker(&self) -> String {
        origin(&self.cluster, self.shards.iter().map(|shard| shard.group))
    }

    /// Names its line of descent, which a cluster shares with those that were restored from it.
    #[must_use]
    pub fn line(&self) -> String {
        if self.first_maker.is_empty() { self.maker() } else { self.first_maker.clone() }
    }

    /// The cluster in which one of its jobs began.
    #[must_use]
    pub fn first_cluster_of<'a>(&'a self, job: &'a JobEntry) -> &'a str {
        if job.first_cluster.is_empty() { &self.cluster } else { &job.first_cluster }
    }

    /// The table of this number.
    #[must_use]
    pub fn table(&self, number: u32) -> Option<&TableEntry> {
        let at = self.tables.binary_search_by_key(&number, |table| table.number);
        at.ok().map(|at| &self.tables[at])
    }
}

impl TableEntry {
    /// Whether it has `half_life_steps`, which changes the notes of its rows.
    #[must_use]
    pub fn decays(&self) -> bool {
        self.decode().is_ok_and(|definition| definition.eviction.is_some_and(|rule| rule.half_life_steps > 0))
    }

    /// Whether its runs hold two weights per word.
    #[must_use]
    pub fn is_half(&self) -> bool {
        self.decode().is_ok_and(|definition| definition.dtype != 0)
    }

    /// The definition, as far as this build knows its fields.
    ///
    /// # Errors
    /// The bytes are no definition.
    pub fn decode(&self) -> Result<TableDefinition, prost::DecodeError> {
        TableDefinition::decode(&self.definition[..])
    }
}

impl JobEntry {
    /// `None` unless it is a run, of release 0.7.0 or later.
    #[must_use]
    pub fn position(&self) -> Option<RunPosition> {
        RunPosition::of_cursors(self.workers.iter().map(|worker| &worker.cursor[..]))
    }

    /// The clock of its fastest worker.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.workers.iter().map(|worker| worker.clock).fold(self.step, u64::max)
    }

    /// Whether it trains on a stream.
    #[must_use]
    pub fn has_stream(&self) -> bool {
        /// `JobData` without its partitions, which take long to decode.
        #[derive(prost::Message)]
        struct Head {
            #[prost(message, optional, tag = "4")]
            stream: Option<JobStream>,
        }
        Head::decode(&self.data[..]).is_ok_and(|data| data.stream.is_some())
    }

    /// The definition, as far as this build knows its fields.
    ///
    /// # Errors
    /// The bytes are no definition.
    pub fn decode(&self) -> Result<JobDefinition, prost::DecodeError> {
        JobDefinition::decode(&self.definition[..])
    }
}
