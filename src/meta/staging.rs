//! Commands that exceed one log entry: the beginning of a restore carries every job's cursors and partitions.
//!
//! The meta leader logs the encoded command in parts, and the last part applies it. One command is staged at a time.

use bytes::Bytes;
use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_BACKUPS;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{CommandPart, ErrorKind, MetaCommand, MetaOutcome, MetaState, StagedCommand};
use prost::Message;

use super::jobs::of_kind;
use super::state::{apply, refused};

/// Just below the limit of a log entry.
const WHOLE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 65 * 1024;
const PART_BYTES: usize = 1 << 20;

/// Whether a command with this content has to be staged.
pub fn is_needed_for(content: &impl Message) -> bool {
    content.encoded_len() > WHOLE_BYTES_MAX
}

/// The entries to log for a command, in order. `id` is random.
pub fn entries(command: Command, id: u64) -> Vec<Command> {
    let is_large = match &command {
        Command::BeginRestore(begin) => is_needed_for(begin),
        Command::BeginTables(begin) => is_needed_for(begin),
        _ => false,
    };
    if is_large { parts(command, id, PART_BYTES) } else { vec![command] }
}

fn parts(command: Command, id: u64, part_bytes: usize) -> Vec<Command> {
    let whole = Bytes::from(MetaCommand { command: Some(command) }.encode_to_vec());
    let count = whole.len().div_ceil(part_bytes) as u32;
    let part =
        |(index, bytes)| Command::Part(CommandPart { id, index, count, bytes: whole.slice_ref(bytes) });
    (0..).zip(whole.chunks(part_bytes)).map(part).collect()
}

/// The entry that frees the parts of a command whose coordinator is gone, if there are any.
pub fn discard(state: &MetaState) -> Option<Command> {
    let staged = state.staged.as_ref().filter(|staged| !staged.parts.is_empty())?;
    Some(Command::Part(CommandPart { id: staged.id, ..CommandPart::default() }))
}

/// A part may arrive twice. The repetition of the last one gets the same answer, and changes nothing.
pub(super) fn apply_part(state: &mut MetaState, part: CommandPart) -> MetaOutcome {
    let CommandPart { id, index, count, bytes } = part;
    if state.cluster_version < CLUSTER_VERSION_SAFE_BACKUPS {
        return refused(format!(
            "a restore of this size needs cluster version {CLUSTER_VERSION_SAFE_BACKUPS}"
        ));
    }
    if count == 0 {
        state.staged.take_if(|staged| staged.id == id && staged.outcome.is_none());
        return MetaOutcome::default();
    }
    if index == 0 && state.staged.as_ref().is_none_or(|staged| staged.id != id) {
        state.staged = Some(StagedCommand { id, ..StagedCommand::default() });
    }
    let is_in_order =
        |staged: &StagedCommand| staged.outcome.is_some() || index as usize <= staged.parts.len();
    let Some(staged) = state.staged.as_mut().filter(|staged| staged.id == id && is_in_order(staged)) else {
        return of_kind(
            ErrorKind::Unavailable,
            "the restore was interrupted before it began: try again".into(),
        );
    };
    if let Some(outcome) = &staged.outcome {
        return outcome.clone();
    }
    if index as usize == staged.parts.len() {
        staged.parts.push(bytes);
    }
    if staged.parts.len() < count as usize {
        return MetaOutcome::default();
    }
    let outcome = match MetaCommand::decode(Bytes::from(staged.parts.concat())) {
        Ok(whole @ MetaCommand { command: Some(Command::BeginRestore(_) | Command::BeginTables(_)) }) => {
            apply(state, whole)
        }
        _ => refused("the parts are not the beginning of a restore"),
    };
    state.staged = Some(StagedCommand { id, parts: Vec::new(), outcome: Some(outcome.clone()) });
    outcome
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{AbortTables, BeginTables, TableDefinition};

    use super::*;

    fn run(state: &mut MetaState, command: &Command) -> String {
        apply(state, MetaCommand { command: Some(command.clone()) }).error
    }

    fn cluster() -> (MetaState, Vec<Command>) {
        let tables = vec![TableDefinition { name: "items".into(), dim: 1, ..Default::default() }];
        let begin = Command::BeginTables(BeginTables { id: 5, tables, ..Default::default() });
        let cluster_version = CLUSTER_VERSION_SAFE_BACKUPS;
        (MetaState { cluster_version, next_table: 1, ..Default::default() }, parts(begin, 9, 4))
    }

    #[test]
    fn repeated_parts_apply_their_command_once() {
        let (mut state, parts) = cluster();
        for part in &parts {
            assert!(state.tables.is_empty());
            assert_eq!(run(&mut state, part) + &run(&mut state, part), "");
        }
        assert_eq!((state.tables.len(), discard(&state)), (1, None));
        run(&mut state, &Command::AbortTables(AbortTables { id: 5 }));
        let aborted = state.clone();
        parts.iter().for_each(|part| drop(run(&mut state, part)));
        assert_eq!(state, aborted);
    }

    #[test]
    fn an_abandoned_command_is_freed_and_never_applied() {
        let (mut state, parts) = cluster();
        run(&mut state, &parts[0]);
        assert!(run(&mut state, &parts[2]).contains("interrupted"));
        let freeing = discard(&state).unwrap();
        run(&mut state, &freeing);
        assert!(parts[1..].iter().all(|part| run(&mut state, part).contains("interrupted")));
        assert_eq!(state, cluster().0);
    }
}
