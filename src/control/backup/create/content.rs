//! The manifest's content, from the cuts, the parts and the meta group's state at the hold.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use evershard_checkpoint::manifest::{
    Content, Forgotten, JobEntry, Link, LinkKind, ShardEntry, Standing, TableEntry, WorkerEntry,
};
use evershard_checkpoint::name::CheckpointName;
use evershard_meta::{jobs, partitions, progress, steps, table_restore};
use evershard_node::error::RequestError;
use evershard_proto::digest::Digest;
use evershard_proto::v1::{
    CreateCheckpointRequest, ErrorKind, LocalStates, MetaJob, MetaState, PartDone, WorkerState,
};
use evershard_shard::checkpoint::to_merge;
use prost::Message;

use super::cutting::{Cut, Moment};
use crate::backup::lineage::descent_of;

/// How long workers were waited for, and held.
pub(super) struct Times {
    pub(super) hold_ms: f64,
    pub(super) wait_ms: f64,
}

fn malformed(what: impl std::fmt::Display) -> RequestError {
    RequestError::new(ErrorKind::Internal, format!("a shard's part of the checkpoint is invalid: {what}"))
}

/// What the manifest says.
pub(super) fn content_of(
    moment: &Moment,
    (name, request): (CheckpointName, CreateCheckpointRequest),
    parts: Vec<PartDone>,
    before: Option<&Content>,
) -> Result<Content, RequestError> {
    let Moment { state, cuts, times: Times { hold_ms, wait_ms }, .. } = moment;
    let mut counted: BTreeMap<u32, (u64, Digest)> = BTreeMap::new();
    let (mut shards, mut bytes_added, mut has_deltas) = (Vec::new(), 0, false);
    for (cut, part) in cuts.iter().zip(parts) {
        expect_tables(moment, cut, &part)?;
        bytes_added += part.bytes_added;
        has_deltas |= cut.above.is_some();
        for table in &part.tables {
            let raw: [u8; 16] =
                table.digest[..].try_into().map_err(|_| malformed("a digest has the wrong length"))?;
            let (rows, digest) = counted.entry(table.table).or_default();
            *rows += table.rows;
            *digest = digest.merge(Digest::from_u128(u128::from_le_bytes(raw)));
        }
        shards.push(shard_entry(cut, &part)?);
    }
    shards.sort_by_key(|shard| shard.first_key);
    let tables = table_entries(state, &counted);
    let mut jobs: Vec<JobEntry> = state.jobs.iter().map(job_entry).collect();
    jobs.sort_by(|a, b| a.name.cmp(&b.name));
    let created = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut content = Content {
        name,
        created_ms: u64::try_from(created.as_millis()).unwrap_or(u64::MAX),
        state_ms: 0,
        archive: String::new(),
        history: Some(moment.history),
        first_maker: String::new(),
        forgotten: Forgotten::obeying(moment.forgotten.clone()),
        release: None,
        cluster: state.cluster_id.clone(),
        cluster_version: state.cluster_version,
        recovery_epoch: moment.recovery_epoch,
        tables,
        shards,
        bytes_total: 0,
        bytes_added,
        parent: before.filter(|_| has_deltas).map(|before| before.name.clone()),
        jobs,
        metadata: request.metadata.into_iter().collect(),
        hold_ms: *hold_ms,
        wait_ms: *wait_ms,
    };
    content.bytes_total = content.sum_of_bytes();
    content.bytes_added = content.bytes_added.min(content.bytes_total);
    Ok(content)
}

/// A shard that lacks a table, as after an unsafe recovery, must not pass for one with no rows of it.
fn expect_tables(moment: &Moment, cut: &Cut, part: &PartDone) -> Result<(), RequestError> {
    let present: BTreeSet<u32> = part.tables.iter().map(|table| table.table).collect();
    let mut listed = moment.state.tables.iter().filter(|table| table.active);
    match listed.find(|table| !present.contains(&table.number) && moment.served.contains(&table.number)) {
        None => Ok(()),
        Some(table) => {
            let (shard, name) = (cut.placement.shard, table_restore::name_of(table));
            let what = format!("shard {shard} lacks table {name:?}: check `evershardctl health`");
            Err(RequestError::new(ErrorKind::Unavailable, what))
        }
    }
}

/// The tables that there are, with what was counted of each.
pub(crate) fn table_entries(state: &MetaState, counted: &BTreeMap<u32, (u64, Digest)>) -> Vec<TableEntry> {
    // A table that is being created or dropped is on some shards only: it is in no checkpoint.
    let in_order = |table: &&evershard_proto::v1::MetaTable| table.active && !table.dropped;
    let mut tables = Vec::new();
    for table in state.tables.iter().filter(in_order) {
        let Some(definition) = &table.definition else { continue };
        let (rows, digest) = counted.get(&table.number).copied().unwrap_or_default();
        tables.push(TableEntry {
            name: definition.name.clone(),
            number: table.number,
            definition: definition.encode_to_vec(),
            definition_version: table.definition_version,
            rows,
            digest: digest.to_string(),
        });
    }
    tables.sort_by_key(|table| table.number);
    tables
}

fn shard_entry(cut: &Cut, part: &PartDone) -> Result<ShardEntry, RequestError> {
    let link: Link = serde_json::from_slice(&part.link).map_err(malformed)?;
    let kind = if cut.above.is_some() { LinkKind::Delta } else { LinkKind::Base };
    if (link.kind, link.cut) != (kind, cut.index) {
        return Err(malformed(format!(
            "a {:?} of cut {} was written, not of {}",
            link.kind, link.cut, cut.index
        )));
    }
    let mut links = cut.chain.as_ref().map_or_else(Vec::new, |chain| chain.links.clone());
    if let Some(range) = to_merge(&links).filter(|_| !part.merged.is_empty()) {
        links.splice(range, [serde_json::from_slice(&part.merged).map_err(malformed)?]);
    }
    // Nobody needs what a table left behind that was dropped since.
    let tables: BTreeSet<u32> = part.tables.iter().map(|table| table.table).collect();
    for link in &mut links {
        link.runs.retain(|run| tables.contains(&run.table));
        link.floors.retain(|table, _| tables.contains(table));
    }
    links.push(link);
    Ok(ShardEntry {
        shard: cut.placement.shard,
        group: cut.placement.group,
        cut: cut.index,
        term: part.term,
        first_key: cut.placement.range_start,
        last_key: cut.placement.range_end,
        links,
        state: serde_json::from_slice(&part.state).map_err(malformed)?,
        ancestry: part.ancestry.as_ref().map(Message::encode_to_vec).unwrap_or_default(),
    })
}

/// A job as it is.
pub(crate) fn job_entry(job: &MetaJob) -> JobEntry {
    let definition = job.definition.clone().unwrap_or_default();
    let step = if steps::sums_steps(&definition) { job.step } else { jobs::slowest(job).unwrap_or(0) };
    let worker = |(rank, worker): (u32, &evershard_proto::v1::MetaWorker)| WorkerEntry {
        rank,
        clock: worker.clock,
        barriers: jobs::barriers_at_cursor(worker),
        cursor: worker.cursor.to_vec(),
        standing: match worker.state() {
            WorkerState::Absent | WorkerState::Live => Standing::Present,
            WorkerState::Dead => Standing::Dead,
            WorkerState::Done => Standing::Done,
        },
    };
    JobEntry {
        name: definition.name.clone(),
        number: job.number,
        id: job.id,
        incomplete: evershard_meta::local_state::unsaved(job).next().is_some(),
        restore: if job.id == 0 { 0 } else { progress::restore(job) },
        ancestors: descent_of(job).ancestors,
        definition: definition.encode_to_vec(),
        step,
        workers: (0..).zip(&job.workers).map(worker).collect(),
        data: partitions::encode_committed(job),
        first_cluster: job.lineage.as_ref().map(|lineage| lineage.first_cluster.clone()).unwrap_or_default(),
        first_name: job.lineage.as_ref().map(|lineage| lineage.first_name.clone()).unwrap_or_default(),
        local_states: LocalStates { states: job.local_states.clone() }.encode_to_vec(),
    }
}
