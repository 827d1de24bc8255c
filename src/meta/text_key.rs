//! The key with which runs encrypt the text among their values. It must not reach a checkpoint target.

use bytes::Bytes;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{MetaCommand, MetaOutcome, MetaState};
use prost::Message;

/// The length of a key.
pub const KEY_BYTES: usize = 32;
/// The tag of the command's field, and the key's length.
const COMMAND_BYTES: usize = 3 + KEY_BYTES;

pub(super) fn apply_propose(state: &mut MetaState, key: Bytes) -> MetaOutcome {
    if state.text_key.is_empty() {
        state.text_key = key;
    }
    MetaOutcome::default()
}

/// An encoded meta command as the archive may have it.
#[must_use]
pub fn without_key(command: Bytes) -> Bytes {
    let is_key = |decoded: MetaCommand| matches!(decoded.command, Some(Command::ProposeTextKey(_)));
    if command.len() == COMMAND_BYTES && MetaCommand::decode(&command[..]).is_ok_and(is_key) {
        return MetaCommand { command: Some(Command::ProposeTextKey(Bytes::new())) }.encode_to_vec().into();
    }
    command
}
