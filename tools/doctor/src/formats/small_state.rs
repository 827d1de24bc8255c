//! What a shard's meta record holds beside its rows: the server writes it (`src/shard/small_codec.rs`). Sessions and steps are read past.

use std::collections::BTreeMap;

use evershard_proto::v1::TableDescription;
use evershard_storage::codec::{DecodeError, Reader};
use prost::Message;

/// The newest version that is read here.
const SMALL_STATE_VERSION: u8 = 5;

/// As far as it says something of rows.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SmallState {
    /// By number.
    pub(crate) tables: BTreeMap<u32, TableDescription>,
    /// By table: rows of a lower version were cleared.
    pub(crate) floors: BTreeMap<u32, u64>,
    pub(crate) sessions: u32,
}

/// Bytes that are no small state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SmallStateError {
    #[error(
        "the small state is of version {found}, this build reads up to {SMALL_STATE_VERSION}: use the doctor of the build that wrote it"
    )]
    OtherVersion { found: u8 },
    #[error("the small state is damaged: {0}")]
    Damaged(#[from] DecodeError),
    #[error("the small state is damaged: a table's description does not decode: {0}")]
    Table(#[from] prost::DecodeError),
}

impl SmallState {
    /// Nothing is the state of a shard that was never flushed.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, SmallStateError> {
        let mut state = SmallState::default();
        if bytes.is_empty() {
            return Ok(state);
        }
        let mut reader = Reader::new(bytes);
        let version = reader.u8("version")?;
        if !(1..=SMALL_STATE_VERSION).contains(&version) {
            return Err(SmallStateError::OtherVersion { found: version });
        }
        reader.u64("clock")?;
        state.sessions = read_sessions(&mut reader)?;
        for _ in 0..reader.u32("tables")? {
            let table = TableDescription::decode(reader.block("table")?)?;
            state.tables.insert(table.number, table);
        }
        for _ in 0..reader.u32("dropped tables")? {
            reader.bytes("dropped table", 4 + 8)?;
        }
        if version >= 2 {
            for _ in 0..reader.u32("jobs")? {
                reader.bytes("steps of a job", 8 + 8 + 4 + 4 + 8)?;
            }
        }
        if version >= 3 {
            for _ in 0..reader.u32("cleared tables")? {
                state.floors.insert(reader.u32("table")?, reader.u64("floor")?);
            }
            for _ in 0..reader.u32("clocks of tables")? {
                reader.bytes("clock of a table", 4 + 8)?;
            }
        }
        if version >= 5 {
            for _ in 0..reader.u32("clock offsets")? {
                reader.bytes("clock offset", 4 + 1 + 8 + 8)?;
            }
        }
        if version == 4 || (version >= 5 && reader.u8("cut flag")? == 1) {
            reader.u64("last cut")?;
        }
        reader.finish()?;
        Ok(state)
    }
}

/// How many there are.
fn read_sessions(reader: &mut Reader<'_>) -> Result<u32, DecodeError> {
    reader.u64("floor of sessions")?;
    for _ in 0..reader.u32("live sessions")? {
        reader.u64("live session")?;
    }
    let count = reader.u32("sessions")?;
    for _ in 0..count {
        reader.bytes("session", 8 + 8)?;
        for _ in 0..reader.u8("results")? {
            if reader.u8("result")? != 0 {
                reader.u32("table of a refusal")?;
            }
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::package;

    use super::*;

    #[test]
    fn every_version_that_the_server_writes_is_read() {
        let golden = package(env!("CARGO_MANIFEST_DIR")).join("../../golden");
        for version in 1..=SMALL_STATE_VERSION {
            let bytes = std::fs::read(golden.join(format!("small-state-{version}.bin"))).unwrap();
            let state = SmallState::decode(&bytes).unwrap();
            assert_eq!(state.tables[&9].definition.as_ref().unwrap().name, "items");
            assert_eq!((state.floors.get(&9), state.sessions), ((version >= 3).then_some(&71), 2));
            for length in 1..bytes.len() {
                assert!(SmallState::decode(&bytes[..length]).is_err(), "{length}");
            }
        }
        let next = golden.join(format!("small-state-{}.bin", SMALL_STATE_VERSION + 1));
        assert!(!next.exists(), "the server writes a newer version: read it here too");
        assert_eq!(SmallState::decode(&[9]), Err(SmallStateError::OtherVersion { found: 9 }));
    }
}
