//! What tells a cluster, and its tables, jobs and sessions, from namesakes in another history.
//!
//! Counters alone would repeat in a redeployed cluster, and after a rollback of all disks. So the commands that create
//! something carry random numbers, which their proposer draws.

use evershard_proto::cluster_version::CLUSTER_VERSION_IDENTITY;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{AdoptClone, ForkArchive, IdentifiedCommand, MetaOutcome, MetaState};

use super::placement::GROUP_BLOCK;
use super::state::{apply, refused};

/// Whether the command is logged as an [`IdentifiedCommand`], from [`CLUSTER_VERSION_IDENTITY`] on.
pub fn creates(command: &Command) -> bool {
    matches!(
        command,
        Command::OpenSession(_)
            | Command::CreateTable(_)
            | Command::CreateTensor(_)
            | Command::CreateJob(_)
            | Command::ResizeJob(_)
            | Command::ReplaceLease(_)
            | Command::JoinJob(_)
            | Command::BeginTables(_)
            | Command::FinishRestore(_)
    )
}

pub(super) fn apply_identified(state: &mut MetaState, identified: IdentifiedCommand) -> MetaOutcome {
    let IdentifiedCommand { history, random, command: Some(command) } = identified else {
        return refused("an identified command is empty");
    };
    if matches!(command.command, Some(Command::OpenSession(_))) {
        // Shards need ascending numbers. These gaps leave room for 2^32 sessions, after which they end.
        state.next_session += if state.next_session < 1 << 63 { random >> 32 } else { 0 };
        return apply(state, *command);
    }
    let (was_empty, before) =
        (state.cluster_id.is_empty(), (state.version, state.next_table, state.next_job));
    let outcome = apply(state, *command);
    if was_empty && !state.cluster_id.is_empty() {
        state.cluster_version = CLUSTER_VERSION_IDENTITY;
        // Like its groups, its jobs have numbers that the workers of an earlier cluster do not use.
        state.next_job = state.next_group / GROUP_BLOCK * GROUP_BLOCK;
    }
    if let Some(created) = state.jobs.find_mut(|job| job.number > before.2) {
        created.id = random;
    }
    if before != (state.version, state.next_table, state.next_job) || outcome.worker.is_some() {
        state.ancestry.get_or_insert_default().record(history);
    }
    outcome
}

pub(super) fn apply_clone(state: &mut MetaState, clone: AdoptClone) -> MetaOutcome {
    if state.cluster_id == clone.cluster_id {
        return MetaOutcome::default();
    }
    for node in &mut state.nodes {
        // A node that was not copied is down. Its old address belongs to the original.
        let copied = clone.nodes.iter().find(|copied| copied.id == node.id);
        node.address = copied.map_or(NOWHERE, |copied| &copied.address).to_owned();
    }
    for session in state.sessions.iter_mut() {
        session.ending = true;
    }
    for job in state.jobs.iter_mut().chain(&mut state.cluster_schedule) {
        let schedule = job.definition.as_ref().and_then(|definition| definition.checkpoints.as_ref());
        (job.paused_url, job.lineage) = (schedule.map(|it| it.url.clone()).unwrap_or_default(), None);
    }
    // Their files belong to the original.
    state.recoveries.clear();
    (state.cluster_id, state.archive_fork) = (clone.cluster_id, 0);
    state.cluster_version = state.cluster_version.max(CLUSTER_VERSION_IDENTITY);
    state.version += 1;
    MetaOutcome::default()
}

/// Nothing can listen on port 0.
const NOWHERE: &str = "http://127.0.0.1:0";

pub(super) fn apply_fork(state: &mut MetaState, fork: ForkArchive) -> MetaOutcome {
    if state.archive_fork == fork.from {
        state.archive_fork = fork.to;
        state.version += 1;
    }
    MetaOutcome::default()
}
