//! Keeps the abandoned attempt of a call from taking effect after its retry.
//!
//! Creating a table twice is harmless only if nothing happens in between. A request that a partition held back could bring back
//! a dropped table, or undo a later change of the learning rate.
//!
//! A restore is not harmless to repeat in either order, because it discards the pushes in between. Once an attempt has
//! committed one, its call's later attempts are refused too.

use evershard_proto::cluster_version::{CLUSTER_VERSION_SAFE_BACKUPS, CLUSTER_VERSION_WHOLE_JOBS};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{AttemptedCommand, ErrorKind, MetaOutcome, MetaState};

use super::state::{conflict, refused};
use super::table_restore;

/// Older calls are forgotten.
const RETRIED_CALLS_MAX: usize = 512;
/// The lower half of an attempt's number counts a node's proposals. This value records that the attempt has committed a restore.
const COMMITTED: u64 = u32::MAX as u64;

/// Whether a command is logged with its attempt at this cluster version, because a late duplicate could undo a later change.
/// The others name an epoch or a step. No command stands for a call whose effect is outside the meta state.
pub fn needs_attempt(command: Option<&Command>, cluster_version: u32) -> bool {
    let since = match command {
        Some(
            Command::CreateTable(_)
            | Command::CreateTensor(_)
            | Command::SetOptimizer(_)
            | Command::SetRules(_)
            | Command::SeekStream(_)
            | Command::SetQuota(_)
            | Command::CreateJob(_)
            | Command::ResizeJob(_)
            | Command::ReplaceLease(_)
            | Command::JoinJob(_),
        ) => CLUSTER_VERSION_WHOLE_JOBS,
        // A removal names a number, but a restore can bring that back.
        Some(Command::RemoveTable(_) | Command::RemoveJob(_) | Command::Placement(_)) | None => {
            CLUSTER_VERSION_SAFE_BACKUPS
        }
        Some(Command::CommitRestore(_) | Command::FinishTables(_)) => CLUSTER_VERSION_SAFE_BACKUPS,
        Some(_) => return false,
    };
    cluster_version >= since
}

/// Records the attempt and returns its command, unless a later attempt came first. A conflict means that the
/// call has committed a restore.
pub(super) fn admit(
    state: &mut MetaState,
    attempted: AttemptedCommand,
) -> Result<Option<Command>, Box<MetaOutcome>> {
    let is_known = attempted.command.as_ref().is_none_or(|inner| inner.command.is_some());
    let command = attempted.command.and_then(|inner| inner.command);
    // Older builds accept their commands at any version.
    let version = state.cluster_version.max(CLUSTER_VERSION_WHOLE_JOBS);
    let Some(mut attempt) =
        attempted.attempt.filter(|_| is_known && needs_attempt(command.as_ref(), version))
    else {
        return Err(refused("an attempt needs a number, and a command that can be retried").into());
    };
    if command.as_ref().is_some_and(|command| commits_restore(state, command)) {
        attempt.number |= COMMITTED;
    }
    let calls = &mut state.retried_calls;
    match calls.iter().position(|known| known.call == attempt.call) {
        // The attempt that committed goes on with its other commands.
        Some(at) if calls[at].number == attempt.number | COMMITTED && command.is_some() => {}
        Some(at)
            if calls[at].number & COMMITTED == COMMITTED
                && calls[at].number <= attempt.number | COMMITTED =>
        {
            let what = "an earlier attempt of this call has committed the restore, and its reply was lost";
            return Err(conflict(what).into());
        }
        Some(at) if calls[at].number > attempt.number => {
            let kind = ErrorKind::Unavailable as u32;
            return Err(MetaOutcome { kind, ..refused("a later attempt of this call was applied") }.into());
        }
        Some(at) => calls[at] = attempt,
        None if attempt.number == 0 => {}
        None => {
            calls.drain(..(calls.len() + 1).saturating_sub(RETRIED_CALLS_MAX));
            calls.push(attempt);
        }
    }
    Ok(command)
}

/// Whether `command` passes the point of no return of the restore that is running.
fn commits_restore(state: &MetaState, command: &Command) -> bool {
    let begun = state.restore.as_ref().and_then(|restore| restore.begun.as_ref());
    match command {
        Command::CommitRestore(commit) => begun.is_some_and(|begun| begun.id == commit.id),
        Command::FinishTables(finish) => table_restore::running(state) == Some(finish.id),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{BeginRestore, CallAttempt, CommitRestore, MetaCommand, MetaRestore, Quota};

    use super::*;
    use crate::state::apply;

    fn set_tables(state: &mut MetaState, (call, number): (u64, u64), tables: u32) -> u32 {
        let quota = Command::SetQuota(Quota { namespace: "ads".into(), tables, ..Quota::default() });
        let attempted = AttemptedCommand {
            attempt: Some(CallAttempt { call, number }),
            command: Some(Box::new(MetaCommand { command: Some(quota) })),
        };
        apply(state, MetaCommand { command: Some(Command::Attempted(Box::new(attempted))) });
        state.quotas[0].tables
    }

    #[test]
    fn a_late_attempt_does_not_undo_a_later_call() {
        let state = &mut MetaState { cluster_version: 8, ..MetaState::default() };
        assert_eq!(set_tables(state, (7, 1), 10), 10);
        assert_eq!(set_tables(state, (8, 0), 20), 20);
        assert_eq!(set_tables(state, (7, 0), 10), 20);
        assert_eq!(state.retried_calls.len(), 1, "first attempts are not recorded");
        for call in 100..100 + RETRIED_CALLS_MAX as u64 {
            set_tables(state, (call, 1), 30);
        }
        assert_eq!((state.retried_calls.len(), state.retried_calls[0].call), (RETRIED_CALLS_MAX, 100));
    }

    #[test]
    fn only_one_attempt_of_a_call_commits_a_restore() {
        let running = |id| {
            let begun = Some(BeginRestore { id, ..BeginRestore::default() });
            Some(MetaRestore { begun, ..MetaRestore::default() })
        };
        // Without an id, the attempt asks whether it may begin.
        let run = |state: &mut MetaState, (retry, proposal): (u64, u64), id: Option<u64>| {
            let commit = |id| MetaCommand { command: Some(Command::CommitRestore(CommitRestore { id })) };
            let attempt = Some(CallAttempt { call: 7, number: (retry << 32) | proposal });
            let attempted = AttemptedCommand { attempt, command: id.map(commit).map(Box::new) };
            apply(state, MetaCommand { command: Some(Command::Attempted(Box::new(attempted))) }).error
        };
        let state = &mut MetaState { cluster_version: 9, restore: running(1), ..MetaState::default() };
        assert_eq!(run(state, (1, 0), None), "");
        assert!(run(state, (0, 1), Some(1)).contains("a later attempt"));

        state.restore = running(3);
        assert!(run(state, (1, 1), Some(2)).contains("aborted"));
        assert_eq!(run(state, (2, 0), None), "", "an aborted restore may be retried");
        assert_eq!(run(state, (2, 1), Some(3)) + &run(state, (2, 2), Some(3)), "");
        assert!(run(state, (3, 0), None).contains("has committed"));

        state.restore = running(4);
        assert!(run(state, (0, 2), Some(4)).contains("a later attempt"));
    }

    #[test]
    fn an_attempt_without_a_command_is_recorded_from_version_9_on() {
        let record = |state: &mut MetaState, number| {
            let attempted =
                AttemptedCommand { attempt: Some(CallAttempt { call: 7, number }), command: None };
            apply(state, MetaCommand { command: Some(Command::Attempted(Box::new(attempted))) }).error
        };
        let state = &mut MetaState { cluster_version: 8, ..MetaState::default() };
        assert!(!record(state, 1).is_empty() && state.retried_calls.is_empty(), "as older builds do");
        state.cluster_version = 9;
        assert_eq!(record(state, 1), "");
        assert!(record(state, 0).contains("a later attempt"));
    }
}
