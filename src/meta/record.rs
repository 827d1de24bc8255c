//! The meta group's state on disk: one checksummed file, replaced as a whole, that is also its raft snapshot.
//!
//! Invariant: the file holds the state as of exactly one log position, with the membership as of there, and never one
//! beyond the locally durable log, which Raft could not continue after a power cut. The caller ensures that.

use std::path::Path;

use bytes::Bytes;
use evershard_proto::cluster_version::CLUSTER_VERSION_RESTORES;
use evershard_proto::v1::MetaState;
use evershard_raft::state_machine::{LogPosition, SnapshotMark};
use evershard_storage::disk::{Disk, RealDisk};
use evershard_storage::durable_file::{self, DurableFileError};
use prost::Message;

/// The file's name, in a replica's directory and in a snapshot.
pub(super) const FILE_NAME: &str = "meta-state";
const MAGIC: [u8; 8] = *b"EVMETAST";
/// Without dense tensors.
const VERSION_PLAIN: u32 = 1;
/// With them; laid out as version 1. Written only when there are any, so that a build that knows none reads all others, and does
/// not make sparse tables of them.
const VERSION_TENSORS: u32 = 2;
/// Of a cluster that may have restored a checkpoint, or be at it: builds that know no restores would take groups that are being built
/// for groups that serve. Laid out as version 1.
///
/// Versions to come begin their body with their own number, where these have 0 or 1: the header's version is outside the checksum, and a
/// bit that flips there must not be taken for the file of another build, which nobody repairs.
const VERSION: u32 = 3;
const HEADER_BYTES: usize = 32;

/// The meta group's file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum MetaRecordError {
    /// The file itself.
    #[error(transparent)]
    File(#[from] DurableFileError),
    /// The checksum holds, and yet the content does not decode.
    #[error("the meta group's state does not decode: {0}")]
    Malformed(String),
}

impl MetaRecordError {
    /// Whether what is on disk is not what was written.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            MetaRecordError::File(error) => matches!(error, DurableFileError::Corrupt { .. }),
            MetaRecordError::Malformed(_) => true,
        }
    }
}

/// A state and where in the log it stands.
#[derive(Debug, Clone, Default)]
pub struct MetaRecord {
    /// Its place in the log.
    pub mark: SnapshotMark,
    /// The state as of there.
    pub state: MetaState,
}

impl MetaRecord {
    /// Returns its size in bytes.
    pub(super) fn write(&self, directory: &Path) -> Result<usize, MetaRecordError> {
        let body = self.encode();
        durable_file::write(&directory.join(FILE_NAME), MAGIC, self.version(), &body)?;
        Ok(body.len())
    }

    fn version(&self) -> u32 {
        if self.state.cluster_version >= CLUSTER_VERSION_RESTORES {
            return VERSION;
        }
        let definitions = self.state.tables.iter().filter_map(|table| table.definition.as_ref());
        let mut tensors = definitions.filter(|definition| definition.tensor.is_some());
        if tensors.next().is_some() { VERSION_TENSORS } else { VERSION_PLAIN }
    }

    fn encode(&self) -> Vec<u8> {
        let position = self.mark.position.unwrap_or_default();
        let mut body = Vec::new();
        body.extend_from_slice(&u32::from(self.mark.position.is_some()).to_le_bytes());
        body.extend_from_slice(&(self.mark.membership.len() as u32).to_le_bytes());
        for word in [position.term, position.leader, position.index] {
            body.extend_from_slice(&word.to_le_bytes());
        }
        body.extend_from_slice(&self.mark.membership);
        body.extend_from_slice(&self.state.encode_to_vec());
        body
    }

    /// `None` when there is no file.
    pub(super) fn read(directory: &Path) -> Result<Option<Self>, MetaRecordError> {
        Self::read_on(&RealDisk, directory)
    }

    /// Reads the record in a replica's directory.
    ///
    /// # Errors
    /// It is unreadable, damaged or of an unknown version.
    pub fn read_on(disk: &dyn Disk, directory: &Path) -> Result<Option<Self>, MetaRecordError> {
        let path = directory.join(FILE_NAME);
        let body = match durable_file::read_on(disk, &path, MAGIC, VERSION_PLAIN..=VERSION) {
            Err(DurableFileError::OtherVersion { found, .. }) if !is_of_version(disk, &path, found)? => {
                let what = format!("its header says version {found}, and its body does not");
                return Err(DurableFileError::Corrupt { path, what }.into());
            }
            read => read?,
        };
        body.map(|body| Self::decode(&body)).transpose()
    }

    fn decode(body: &[u8]) -> Result<Self, MetaRecordError> {
        if body.len() < HEADER_BYTES {
            return Err(MetaRecordError::Malformed("shorter than its header".into()));
        }
        let half = |at: usize| u32::from_le_bytes([body[at], body[at + 1], body[at + 2], body[at + 3]]);
        let word = |at: usize| u64::from(half(at)) | u64::from(half(at + 4)) << 32;
        let membership_end = HEADER_BYTES.saturating_add(half(4) as usize);
        let membership = body
            .get(HEADER_BYTES..membership_end)
            .ok_or_else(|| MetaRecordError::Malformed("the membership is cut short".into()))?;
        let position =
            (half(0) != 0).then(|| LogPosition { term: word(8), leader: word(16), index: word(24) });
        let state = MetaState::decode(&body[membership_end..])
            .map_err(|e| MetaRecordError::Malformed(e.to_string()))?;
        let mark = SnapshotMark { position, membership: Bytes::copy_from_slice(membership) };
        Ok(MetaRecord { mark, state })
    }
}

/// Whether the body says too that the file is of a version that this build does not know: see [`VERSION`].
fn is_of_version(disk: &dyn Disk, path: &Path, version: u32) -> Result<bool, DurableFileError> {
    let body = durable_file::read_on(disk, path, MAGIC, 0..=u32::MAX)?;
    Ok(version > VERSION && body.is_some_and(|body| body.starts_with(&version.to_le_bytes())))
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::server_golden;
    use evershard_formats::{bytes_or_damaged, frugal};
    use evershard_proto::v1::{
        BeginRestore, GroupPlacement, GroupStanding, MetaRestore, MetaTable, NodeAddress, TableDefinition,
        TensorDefinition,
    };
    use proptest::prelude::*;

    use super::*;

    fn example() -> MetaRecord {
        let mark = SnapshotMark {
            position: Some(LogPosition { term: 1, leader: 2, index: 3 }),
            membership: Bytes::from_static(b"members"),
        };
        let nodes = vec![NodeAddress { id: 1, address: "http://a:1".into() }];
        MetaRecord { mark, state: MetaState { cluster_id: "c".into(), nodes, ..Default::default() } }
    }

    #[test]
    fn version_1_stays_as_it_is() {
        let bytes = server_golden("meta-state-1.bin", &example().encode());
        let found = MetaRecord::decode(&bytes).expect("of version 1");
        assert_eq!((found.mark, found.state), (example().mark, example().state));
    }

    fn with_tensor() -> MetaRecord {
        let mut record = example();
        let tensor = Some(TensorDefinition { shape: vec![3, 5], dtype: 1 });
        let definition = TableDefinition { name: "w".into(), kind: 1, dim: 15, tensor, ..Default::default() };
        record.state.tables =
            vec![MetaTable { number: 4, definition: Some(definition), ..Default::default() }].into();
        record
    }

    fn building() -> MetaRecord {
        let mut record = with_tensor();
        record.state.cluster_version = CLUSTER_VERSION_RESTORES;
        let mut group = GroupPlacement { group: 7, range_end: u64::MAX, ..Default::default() };
        group.set_standing(GroupStanding::Building);
        record.state.groups = vec![group].into();
        let begun =
            BeginRestore { id: 5, name: "day-1".into(), shards: 1, replicas: 3, ..Default::default() };
        let restore =
            MetaRestore { begun: Some(begun), committed: true, session_floor: 9, ..Default::default() };
        record.state.restore = Some(restore);
        record
    }

    #[test]
    fn version_3_stays_as_it_is() {
        let bytes = server_golden("meta-state-3.bin", &building().encode());
        assert_eq!(MetaRecord::decode(&bytes).expect("of version 3").state, building().state);
    }

    #[test]
    fn version_2_stays_as_it_is_and_is_written_of_tensors_only() {
        let bytes = server_golden("meta-state-2.bin", &with_tensor().encode());
        assert_eq!(MetaRecord::decode(&bytes).expect("of version 2").state, with_tensor().state);
        let directory = tempfile::tempdir().expect("tempdir");
        let records = [(building(), VERSION), (with_tensor(), VERSION_TENSORS), (example(), VERSION_PLAIN)];
        for (record, version) in records {
            record.write(directory.path()).expect("written");
            let path = directory.path().join(FILE_NAME);
            for other in VERSION_PLAIN..=VERSION {
                assert_eq!(durable_file::read(&path, MAGIC, other).is_ok(), other == version);
            }
            let read = MetaRecord::read(directory.path()).expect("readable").expect("there");
            assert_eq!(read.state, record.state);
        }
    }

    #[test]
    fn a_flipped_bit_of_the_version_is_damage_and_a_build_to_come_is_not() {
        let directory = tempfile::tempdir().expect("tempdir");
        let path = directory.path().join(FILE_NAME);
        for record in [example(), with_tensor(), building()] {
            record.write(directory.path()).expect("written");
            let whole = std::fs::read(&path).expect("a file");
            for bit in 0..32 {
                let mut bytes = whole.clone();
                bytes[8 + bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, &bytes).expect("written");
                match MetaRecord::read(directory.path()) {
                    // One known version is read like the other.
                    Ok(read) => {
                        assert!(bit < 2, "bit {bit}");
                        assert_eq!(read.expect("a record").state, record.state);
                    }
                    Err(error) => assert!(error.is_damage(), "bit {bit}: {error}"),
                }
            }
        }
        let later = [&9_u32.to_le_bytes()[..], b"whatever it holds"].concat();
        durable_file::write(&path, MAGIC, 9, &later).expect("written");
        let refused = MetaRecord::read(directory.path()).expect_err("not known here");
        assert!(!refused.is_damage(), "{refused}");
        assert!(refused.to_string().contains("meta-state is of version 9"), "{refused}");
    }

    proptest! {
        /// The checksum is the file's; what it lets through is still not believed.
        #[test]
        fn fuzz_meta_state(bytes in bytes_or_damaged(prop_oneof![Just(example().encode()), Just(building().encode())])) {
            let _ = frugal(bytes.len(), || MetaRecord::decode(&bytes));
        }
    }
}
