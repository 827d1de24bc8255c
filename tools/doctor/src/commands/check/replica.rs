//! Is a replica whole: its record, every row in RocksDB, and does its log go on where its rows end?

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use evershard_storage::disk::ReadOnlyDisk;
use evershard_storage::log::GroupLogState;
use evershard_storage::rocks::{FlushedState, StoreInspection};
use evershard_storage::table::RowHeader;

use super::findings::{Findings, Verdict};
use super::log::Logs;
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::formats::{Identity, ListedReplica, MetaRecord, MetaRecordError, ShardMetadata};
use crate::output::bytes;

/// Of a replica that does not take part any more: said, and not looked into.
fn is_out(identity: &Identity, listed: &ListedReplica, findings: &mut Findings) -> bool {
    let Some(why) = identity.absence(listed) else { return false };
    let verdict = if listed.damaged { Verdict::Damaged } else { Verdict::Note };
    findings.add(verdict, listed.name(), why);
    true
}

pub(super) fn check_meta(
    data: &DataDirectory,
    identity: &Identity,
    listed: &ListedReplica,
    logs: Option<&Logs>,
    findings: &mut Findings,
) {
    if is_out(identity, listed, findings) {
        return;
    }
    let found = match MetaRecord::read_on(&ReadOnlyDisk, &data.replica(listed)) {
        Ok(found) => found,
        Err(error @ MetaRecordError::Malformed(_)) => {
            return findings.add(Verdict::Damaged, listed.name(), error.to_string());
        }
        Err(MetaRecordError::File(error)) => {
            return findings.add_error(listed.name(), &DoctorError::File(error));
        }
    };
    let index = found.as_ref().and_then(|file| Some(file.mark.position?.index));
    if let Some(gap) = logs.and_then(|logs| gap("its state ends", index, logs.get(&listed.key())?)) {
        return findings.add(Verdict::Damaged, listed.name(), gap);
    }
    match found {
        Some(MetaRecord { state, .. }) => {
            let (nodes, groups, tables) = (state.nodes.len(), state.groups.len(), state.tables.len());
            let index = index.map_or_else(|| "no entry".to_owned(), |index| format!("entry {index}"));
            let what = format!("{nodes} nodes, {groups} groups, {tables} tables as of {index}");
            findings.add(Verdict::Ok, listed.name(), what);
        }
        None => findings.add(Verdict::Ok, listed.name(), "nothing was flushed yet: all is in the log"),
    }
}

pub(super) fn check_shard(
    data: &DataDirectory,
    identity: &Identity,
    listed: &ListedReplica,
    logs: Option<&Logs>,
    findings: &mut Findings,
) {
    if is_out(identity, listed, findings) {
        return;
    }
    let store = match StoreInspection::open(&data.replica(listed)) {
        Ok(store) => store,
        Err(error) => return findings.add_error(listed.name(), &DoctorError::Store(error)),
    };
    let found = store.identity();
    let (ours, theirs) = (
        (&*identity.cluster_id, identity.node, listed.group, listed.shard, listed.replica),
        (&*found.cluster, found.node, found.group, found.shard, found.replica),
    );
    if ours != theirs {
        let what = format!("its store belongs to (cluster, node, group, shard, replica) {theirs:?}");
        findings.add(Verdict::Damaged, listed.name(), what);
    }
    // Where the log itself could not be read, that was said.
    if let Some(logs) = logs {
        match logs.get(&listed.key()) {
            Some(log) => {
                compare(store.state(), log, |verdict, what| findings.add(verdict, listed.name(), what));
            }
            None => findings.add(Verdict::Damaged, listed.name(), "its log is missing or corrupt"),
        }
    }
    let metadata = match ShardMetadata::decode(&store.state().small_state) {
        Ok(metadata) => metadata,
        Err(error) => {
            let is_other = ShardMetadata::is_other_version(&store.state().small_state);
            let verdict = if is_other { Verdict::Unread } else { Verdict::Damaged };
            findings.add(verdict, listed.name(), error.to_string());
            ShardMetadata::default()
        }
    };
    let mut rows = Rows::new(listed, store.state().complete_at, &metadata);
    let scanned = store.scan_rows(|table, key, header, floats| {
        rows.take(table, key, header, floats.len());
        ControlFlow::Continue(())
    });
    for problem in &rows.problems {
        findings.add(Verdict::Damaged, listed.name(), problem);
    }
    match scanned {
        Err(error) => findings.add_error(listed.name(), &DoctorError::Store(error)),
        Ok(()) if rows.problems.is_empty() => {
            let (live, size) = (rows.live, bytes(store.disk_bytes()));
            let what = format!("{live} rows of {} tables read, {size}", rows.floats.len());
            findings.add(Verdict::Ok, listed.name(), what);
        }
        Ok(()) => {}
    }
}

/// Does the log go on where the rows end?
fn compare(state: &FlushedState, log: &GroupLogState, mut tell: impl FnMut(Verdict, String)) {
    let (replayed, complete) = (state.replay_from.map(|position| position.index), state.complete_at);
    if let Some(gap) = gap("its rows end", replayed, log) {
        tell(Verdict::Damaged, gap);
    }
    let last = log.last.map_or(0, |last| last.index);
    if last < complete {
        // A snapshot was installed lately: its rows are newer than the log that came with it.
        let what = format!(
            "some rows are as of entry {complete}, and its log ends at entry {last}: it serves once its peers have sent the rest"
        );
        tell(Verdict::Note, what);
    }
}

/// What lies between the end of what was flushed and the beginning of the log, in words: it is nowhere.
fn gap(what_ends: &str, flushed: Option<u64>, log: &GroupLogState) -> Option<String> {
    let purged = log.last_purged.filter(|purged| flushed.is_none_or(|flushed| flushed < purged.index))?;
    let end = flushed.map_or_else(|| "nowhere".to_owned(), |flushed| format!("at entry {flushed}"));
    Some(format!("{what_ends} {end} and its log begins after entry {}", purged.index))
}

/// More than this of one kind says no more.
const PROBLEMS_MAX: usize = 10;

/// What is seen of the rows on the way.
struct Rows<'a> {
    listed: &'a ListedReplica,
    complete_at: u64,
    metadata: &'a ShardMetadata,
    live: u64,
    /// By table, the floats of its first live row: all have as many.
    floats: BTreeMap<u32, usize>,
    problems: Vec<String>,
}

impl<'a> Rows<'a> {
    fn new(listed: &'a ListedReplica, complete_at: u64, metadata: &'a ShardMetadata) -> Self {
        Rows { listed, complete_at, metadata, live: 0, floats: BTreeMap::new(), problems: Vec::new() }
    }

    fn take(&mut self, table: u32, key: u64, header: RowHeader, floats: usize) {
        let version = header.version;
        if version > self.complete_at {
            self.report(table, key, format!("was written by entry {version}, after the last flushed entry"));
        }
        if !self.listed.holds(key) {
            self.report(table, key, "lies outside the shard's range".to_owned());
        }
        if !header.is_live() {
            return;
        }
        self.live += 1;
        let dim = self.metadata.schemas.get(&table).map_or(0, |schema| schema.shape().dim as usize);
        let expected = *self.floats.entry(table).or_insert(floats);
        if floats != expected || floats < dim {
            self.report(table, key, format!("has {floats} floats, expected {}", expected.max(dim)));
        }
    }

    fn report(&mut self, table: u32, key: u64, what: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(format!("the row of key {key:016x} of table {table} {what}"));
        }
    }
}
