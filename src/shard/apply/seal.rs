//! Applying a seal: a restore has put another group in this one's place, and nothing is taken any more.
//!
//! Invariants:
//! - from here on every session has expired, and every other entry that would change something is answered as closed, the same on
//!   every replica, for ever;
//! - no row changes.
//!
//! Not here: that nothing is read any more either (`evershard_api::service`), when a group is sealed (`evershard_control::backup`).

use evershard_model::CommandOutcome;
use evershard_proto::shard_command::ShardCommand;

use super::Target;

/// Seals the shard.
pub(super) fn apply(target: &Target<'_>) -> CommandOutcome {
    target.state.lock().metadata.sessions.seal();
    CommandOutcome::Done
}

/// What a sealed, frozen or half-filled shard answers to a command; `None` when it takes it.
pub(super) fn answer(target: &Target<'_>, command: &ShardCommand) -> Option<CommandOutcome> {
    match command {
        ShardCommand::Seal | ShardCommand::Scrub { .. } | ShardCommand::Split(_) => None,
        _ if target.state.lock().metadata.is_paused() => Some(CommandOutcome::Closed),
        ShardCommand::Sessions { .. } => None,
        // A row that goes changes what nobody reads.
        ShardCommand::Evict { .. } | ShardCommand::RelativeClocks => refuse(target, CommandOutcome::Done),
        ShardCommand::Age(_)
        | ShardCommand::LongRun
        | ShardCommand::Saturating
        | ShardCommand::OutsideWrites
        | ShardCommand::Schema { .. }
        | ShardCommand::Step { .. }
        | ShardCommand::Prepared(_)
        | ShardCommand::Hold(_)
        | ShardCommand::Cut { .. }
        | ShardCommand::Load(_)
        | ShardCommand::Copy(_)
        | ShardCommand::LoadState(_) => refuse(target, CommandOutcome::Closed),
    }
}

fn refuse(target: &Target<'_>, outcome: CommandOutcome) -> Option<CommandOutcome> {
    target.state.lock().metadata.sessions.is_sealed().then_some(outcome)
}
