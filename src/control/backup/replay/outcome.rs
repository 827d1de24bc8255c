//! The manifest of a replayed checkpoint: links of the old one and of the replay, jobs as all shards have them.

use std::collections::BTreeMap;

use evershard_checkpoint::archive::REPLAYED_SINCE;
use evershard_checkpoint::manifest::Forgotten;
use evershard_checkpoint::manifest::{Content, History, JobEntry, Link, LinkKind, ShardEntry, StateEntry};
use evershard_checkpoint::name::CheckpointName;
use evershard_meta::steps::sums_steps;
use evershard_model::StepTable;
use evershard_node::error::RequestError;
use evershard_process::now_ms;
use evershard_process::random_id;
use evershard_proto::digest::Digest;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, MetaState, ReplayPartDone, WorkerState};
use evershard_shard::ShardMetadata;
use prost::Message;

use super::Replay;
use super::point::job_of;
use super::splits::Replayed;
use super::wanted::Wanted;
use crate::backup::create::content::{job_entry, table_entries};
use crate::backup::schedule::SCHEDULED_BY;
use crate::backup::target::target_error;

/// Jobs that are not exact, one a line, in the checkpoint's metadata.
const INEXACT: &str = "replayed.inexact";

fn malformed(what: impl std::fmt::Display) -> RequestError {
    RequestError::new(ErrorKind::Internal, format!("a shard's part of the replay is invalid: {what}"))
}

pub(super) fn is_inexact(content: &Content, job: &str) -> bool {
    content.metadata.get(INEXACT).is_some_and(|jobs| jobs.split('\n').any(|inexact| inexact == job))
}

/// Refuses a point at which the meta group names a table whose rows a shard does not have, because the shard is before the
/// end of the table's restore or after its drop.
pub(super) fn expect_same_tables(
    scope: &Scope,
    state: &MetaState,
    shards: &[ShardMetadata],
) -> Result<(), RequestError> {
    for table in state.tables.iter().filter(|table| table.active) {
        let name = table.definition.as_ref().map_or("", |definition| &definition.name);
        let differs = |shard: &ShardMetadata| match shard.schemas.get(&table.number) {
            Some(schema) => schema.is_loading(),
            None => {
                shard.dropped.contains_key(&table.number)
                    || shard.schemas.values().any(|other| scope.local(other.name()) == Some(name))
            }
        };
        if shards.iter().any(differs) {
            let what = format!(
                "table {name:?} was being replaced or dropped at this point: choose an earlier or a later one"
            );
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
    }
    Ok(())
}

impl Replay {
    /// The manifest, if the checkpoint itself is at the wanted step. Its tables may be newer than the end of that step.
    pub(super) fn unchanged(&self, name: &CheckpointName) -> Option<Content> {
        let (before, Wanted::Step { job, steps }) = (&self.content, &self.wanted) else { return None };
        let known = before.jobs.iter().find(|known| known.name == *job && known.step == *steps)?;
        known.decode().ok().filter(sums_steps)?;
        let mut metadata = metadata_after(&before.metadata, before.created_ms);
        metadata.extend(before.metadata.get(INEXACT).map(|jobs| (INEXACT.to_owned(), jobs.clone())));
        metadata.extend(self.origin());
        let (name, parent) = (name.clone(), Some(before.name.clone()));
        let (created_ms, bytes_added, hold_ms, wait_ms) = (now_ms(), 0, 0.0, 0.0);
        let state_ms = before.rank().state_ms;
        Some(Content {
            name,
            created_ms,
            state_ms,
            bytes_added,
            parent,
            metadata,
            hold_ms,
            wait_ms,
            release: None,
            ..before.clone()
        })
    }

    /// Refuses a point at which the scope has a table that was set aside at the checkpoint, which lacks its rows.
    pub(super) async fn expect_no_returned_table(&self, state: &MetaState) -> Result<(), RequestError> {
        let new = Vec::from_iter(
            state.tables.iter().filter(|table| table.active && self.content.table(table.number).is_none()),
        );
        let Some(shard) = self.content.shards.first().filter(|_| !new.is_empty()) else { return Ok(()) };
        let then = self.target.read_state(&shard.state).await.map_err(|error| target_error(&error))?;
        let then = ShardMetadata::decode(&then).map_err(malformed)?;
        let was_outside =
            |number| then.schemas.get(&number).is_some_and(|schema| !self.scope.contains(schema.name()));
        if new.iter().any(|table| was_outside(table.number)) {
            let what = "a discarded run was brought back after this checkpoint: replay a later one";
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        Ok(())
    }

    /// Each shard's metadata.
    pub(super) async fn states_of(&self, parts: &[Replayed]) -> Result<Vec<ShardMetadata>, RequestError> {
        let mut states = Vec::new();
        for (_, part) in parts {
            let state: StateEntry = serde_json::from_slice(&part.state).map_err(malformed)?;
            let state = self.target.read_state(&state).await.map_err(|error| target_error(&error))?;
            states.push(ShardMetadata::decode(&state).map_err(malformed)?);
        }
        Ok(states)
    }

    /// The jobs, and by name whether every shard has exactly their steps. A job that was in the middle of one goes back to the last that is in
    /// all shards: those that have more get that step once more.
    pub(super) async fn jobs(
        &self,
        state: &MetaState,
        steps: &[StepTable],
    ) -> (Vec<JobEntry>, BTreeMap<String, bool>) {
        let (mut jobs, mut exact) = (Vec::new(), BTreeMap::new());
        for job in &state.jobs {
            let (entry, is_exact) = if job.definition.as_ref().is_some_and(sums_steps) {
                let progress: Vec<_> =
                    steps.iter().map(|steps| steps.progress(job.number).unwrap_or_default()).collect();
                let least = progress.iter().map(|known| known.steps).min().unwrap_or(0);
                let is_even = progress.iter().all(|known| known.steps == least && known.of == 0);
                let entry = self.job_at(state, job.number, least).await.unwrap_or_else(|| job_entry(job));
                let is_exact = is_even && entry.step == least;
                (entry, is_exact)
            } else {
                let is_idle = job.workers.iter().all(|worker| worker.state() != WorkerState::Live);
                (job_entry(job), is_idle)
            };
            exact.insert(entry.name.clone(), is_exact);
            jobs.push(entry);
        }
        jobs.sort_by(|a, b| a.name.cmp(&b.name));
        (jobs, exact)
    }

    /// A job as it was after so many steps.
    async fn job_at(&self, state: &MetaState, number: u64, steps: u64) -> Option<JobEntry> {
        let at = |state: &MetaState| job_of(state, number).map(job_entry).filter(|job| job.step == steps);
        if let Some(entry) = at(state) {
            return Some(entry);
        }
        let before = self.content.jobs.iter().find(|job| job.number == number && job.step == steps);
        if let Some(entry) = before {
            return Some(entry.clone());
        }
        match self.state_at(self.after_step(number, steps)).await {
            Ok(state) => at(&state),
            Err(error) => {
                tracing::warn!(number, steps, %error, "a job's clocks do not match the requested step");
                None
            }
        }
    }

    /// The manifest.
    ///
    /// # Errors
    /// INTERNAL: what a node answered is no part.
    pub(super) fn outcome(
        &self,
        name: CheckpointName,
        state: &MetaState,
        (jobs, exact): (Vec<JobEntry>, &BTreeMap<String, bool>),
        parts: &[Replayed],
    ) -> Result<Content, RequestError> {
        let before = &self.content;
        let mut counted: BTreeMap<u32, (u64, Digest)> = BTreeMap::new();
        let (mut shards, mut bytes_added) = (Vec::new(), 0);
        for (shard, part) in parts {
            bytes_added += part.bytes_added;
            for table in &part.tables {
                let raw: [u8; 16] =
                    table.digest[..].try_into().map_err(|_| malformed("a digest has the wrong length"))?;
                let (rows, digest) = counted.entry(table.table).or_default();
                *rows += table.rows;
                *digest = digest.merge(Digest::from_u128(u128::from_le_bytes(raw)));
            }
            shards.push(shard_entry(shard, part)?);
        }
        let mut metadata = metadata_after(&before.metadata, before.created_ms);
        metadata.extend(self.origin());
        let inexact: Vec<&str> =
            exact.iter().filter(|(_, is_exact)| !**is_exact).map(|(job, _)| job.as_str()).collect();
        if !inexact.is_empty() {
            metadata.insert(INEXACT.to_owned(), inexact.join("\n"));
        }
        let mut content = Content {
            name,
            created_ms: now_ms(),
            state_ms: 0,
            archive: before.archive.clone(),
            history: before.history.map(|history| History { cut: 0, ..history }),
            cluster: before.cluster.clone(),
            first_maker: before.first_maker.clone(),
            // The log may have brought erased rows back.
            forgotten: Forgotten::obeying(before.forgotten.applied.clone()),
            release: None,
            cluster_version: state.cluster_version,
            recovery_epoch: before.recovery_epoch,
            tables: table_entries(state, &counted),
            shards,
            bytes_total: 0,
            bytes_added,
            parent: Some(before.name.clone()),
            jobs,
            metadata,
            hold_ms: 0.0,
            wait_ms: 0.0,
        };
        content.bytes_total = content.sum_of_bytes();
        content.bytes_added = content.bytes_added.min(content.bytes_total);
        Ok(content)
    }
}

/// What is said of a checkpoint, made at `created_ms`, that holds for a replayed one too.
fn metadata_after(before: &BTreeMap<String, String>, created_ms: u64) -> BTreeMap<String, String> {
    let mut metadata = before.clone();
    metadata.remove(INEXACT);
    // No schedule made it, and none may remove it, whatever it is called.
    metadata.remove(SCHEDULED_BY);
    // Of several replays, one after the other, the first one's stays.
    metadata.entry(REPLAYED_SINCE.to_owned()).or_insert_with(|| created_ms.to_string());
    metadata
}

pub(super) fn shard_entry(before: &ShardEntry, part: &ReplayPartDone) -> Result<ShardEntry, RequestError> {
    let state = serde_json::from_slice(&part.state).map_err(malformed)?;
    if part.link.is_empty() {
        return Ok(ShardEntry { state, ..before.clone() });
    }
    let link: Link = serde_json::from_slice(&part.link).map_err(malformed)?;
    let mut links = if link.kind == LinkKind::Delta { before.links.clone() } else { Vec::new() };
    links.push(link);
    // No cut of the cluster descends from this state.
    let mut ancestry = before.ancestry();
    if ancestry.latest().is_some() {
        ancestry.record(random_id());
    }
    Ok(ShardEntry {
        cut: part.index,
        term: part.term,
        links,
        state,
        ancestry: ancestry.encode_to_vec(),
        ..before.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_of_a_schedules_checkpoint_is_not_the_schedules() {
        let said = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let scheduled = said(&[(SCHEDULED_BY, "ml"), ("note", "good")]);
        let once = metadata_after(&scheduled, 5);
        assert_eq!(once, said(&[("note", "good"), (REPLAYED_SINCE, "5")]));
        assert_eq!(metadata_after(&once, 9), once, "it goes back to the same one");
    }
}
