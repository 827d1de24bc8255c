//! `evershard-doctor replicas DIR`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use evershard_storage::disk::ReadOnlyDisk;
use evershard_storage::log::{GroupKey, GroupLogState};
use evershard_storage::rocks::StoreInspection;
use serde::Serialize;
use serde_json::json;

use crate::cli::{Output, Place};
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::formats::{Identity, ListedReplica, META_GROUP, MetaRecord};
use crate::output::{self, number};

#[derive(Debug, Serialize)]
struct ReplicaView {
    group: u64,
    /// Null of the meta group.
    shard: Option<u32>,
    replica: u64,
    /// "ready", or why it takes no part.
    state: String,
    range_start: u64,
    range_end: u64,
    /// The last log entry that is in its rows entirely.
    flushed: Option<u64>,
    /// The first and last entry of its log; null when it has none.
    log_first: Option<u64>,
    log_last: Option<u64>,
    disk_bytes: Option<u64>,
}

impl ReplicaView {
    fn of(
        data: &DataDirectory,
        identity: &Identity,
        listed: &ListedReplica,
        log: Option<&GroupLogState>,
    ) -> Self {
        let folder = data.replica(listed);
        let mut view = ReplicaView {
            group: listed.group,
            shard: (listed.group != META_GROUP).then_some(listed.shard),
            replica: listed.replica,
            state: "ready".to_owned(),
            range_start: listed.range_start,
            range_end: listed.range_end,
            flushed: None,
            log_first: log.and_then(|log| log.last.filter(|last| last.index >= log.first).map(|_| log.first)),
            log_last: log.and_then(|log| log.last).map(|last| last.index),
            disk_bytes: None,
        };
        let flushed = if listed.group == META_GROUP {
            MetaRecord::read_on(&ReadOnlyDisk, &folder)
                .map(|file| file.and_then(|file| Some(file.mark.position?.index)))
                .map_err(|e| e.to_string())
        } else {
            let store = StoreInspection::open(&folder).map_err(|error| error.to_string());
            store.map(|store| {
                view.disk_bytes = Some(store.disk_bytes());
                store.state().replay_from.map(|position| position.index)
            })
        };
        match flushed {
            Ok(flushed) => view.flushed = flushed,
            Err(problem) => view.state = problem,
        }
        if log.is_none() {
            view.state = "its log is missing or corrupt".to_owned();
        }
        if let Some(why) = identity.absence(listed) {
            view.state = why.to_owned();
        }
        view
    }
}

pub(super) fn run(output: Output, place: &Place) -> Result<ExitCode, DoctorError> {
    let data = DataDirectory::open(&place.directory)?;
    let identity = data.identity()?;
    let logs: BTreeMap<GroupKey, GroupLogState> =
        data.log()?.recovery.groups.into_iter().map(|group| (group.key, group.state)).collect();
    let views = identity.iter().flat_map(|identity| {
        let of = |listed: &ListedReplica| ReplicaView::of(&data, identity, listed, logs.get(&listed.key()));
        identity.replicas.iter().map(of).collect::<Vec<_>>()
    });
    let views: Vec<ReplicaView> = views.collect();
    match output {
        Output::Json => output::json(&json!({
            "cluster": identity.as_ref().map(|identity| &identity.cluster_id),
            "node": identity.as_ref().map(|identity| identity.node),
            "replicas": views,
        }))?,
        Output::Table => {
            let rows = views.iter().map(|view| {
                [
                    view.group.to_string(),
                    view.shard.map_or_else(|| "meta".to_owned(), |shard| shard.to_string()),
                    view.replica.to_string(),
                    format!("{:016x}-{:016x}", view.range_start, view.range_end),
                    number(view.flushed),
                    number(view.log_first),
                    number(view.log_last),
                    view.disk_bytes.map_or_else(|| "-".to_owned(), output::bytes),
                    view.state.clone(),
                ]
            });
            let head =
                ["group", "shard", "replica", "range", "flushed", "log from", "log to", "size", "state"];
            output::table(head, rows, output::plain)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
