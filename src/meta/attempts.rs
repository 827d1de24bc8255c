//! Keeps the abandoned attempt of a call from taking effect after its retry.
//!
//! Creating a table twice is harmless only if nothing happens in between. A request that a partition held back could bring back
//! a dropped table, or undo a later change of the learning rate.

use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{AttemptedCommand, ErrorKind, MetaOutcome, MetaState};

use super::state::refused;

/// Older calls are forgotten.
const RETRIED_CALLS_MAX: usize = 512;

/// Whether a late duplicate of this command could undo a later one. The others name a number, an epoch or a step.
pub(crate) fn needs_attempt(command: &Command) -> bool {
    matches!(
        command,
        Command::CreateTable(_)
            | Command::CreateTensor(_)
            | Command::SetOptimizer(_)
            | Command::SetRules(_)
            | Command::SeekStream(_)
            | Command::SetQuota(_)
            | Command::CreateJob(_)
            | Command::ResizeJob(_)
            | Command::JoinJob(_)
    )
}

/// Records the attempt and returns its command, unless a later attempt came first.
pub(super) fn admit(state: &mut MetaState, attempted: AttemptedCommand) -> Result<Command, Box<MetaOutcome>> {
    let command = attempted.command.and_then(|inner| inner.command).filter(needs_attempt);
    let (Some(attempt), Some(command)) = (attempted.attempt, command) else {
        return Err(refused("an attempt needs a number, and a command that can be retried").into());
    };
    let calls = &mut state.retried_calls;
    match calls.iter().position(|known| known.call == attempt.call) {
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

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{CallAttempt, MetaCommand, Quota};

    use super::*;
    use crate::meta::state::apply;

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
}
