//! Whose data a directory holds: the cluster, the node, and the replicas that were made in it.
//!
//! Invariants:
//! - a directory belongs to one node of one cluster for ever; anything else is refused before a byte is read;
//! - the identity is durable before the first replica gets a folder or a log: where there are any without it, it is lost, and the
//!   directory is not new;
//! - a replica is listed here, as `started`, before it takes part in its group: a started replica without data is a lost
//!   one, and never starts again under its old id;
//! - which replicas were given up by unsafe recoveries is never forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use evershard_meta::state::META_GROUP;
use evershard_storage::disk::{Disk, RealDisk};
use evershard_storage::durable_file::{self, DurableFileError};
use evershard_storage::log::GroupKey;
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "identity";
const MAGIC: [u8; 8] = *b"EVIDENTY";
/// Without `given_up`.
const VERSION_PLAIN: u32 = 1;
/// With it. Written only when there is something in it, so that an older build reads all others, and none of these: it would
/// start what was given up.
const VERSION_GIVEN_UP: u32 = 2;
/// Of a clone, which an older build would take for its original.
const VERSION: u32 = 3;

/// The data directory cannot be used by this node.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file.
    #[error(transparent)]
    File(#[from] DurableFileError),
    /// Its bytes are not what was written: nobody knows what this node held.
    #[error(
        "{path} is corrupt: {what}. This node cannot determine which replicas it hosted; while the other \
         nodes have a majority, wipe its data directory (`evershard-doctor set-aside` does, and deletes \
         nothing) and start it: it is rebuilt from its peers (docs/operations/disaster-recovery.md)"
    )]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// There is none, and there is what only a node that had one makes.
    #[error(
        "{path} is not a new data directory: its file `identity` is gone, and {found} is there. This node \
         cannot determine which replicas it hosted; while the other nodes have a majority, wipe its data \
         directory (`evershard-doctor set-aside {path}` does, and deletes nothing) and start it: it is \
         rebuilt from its peers (docs/operations/disaster-recovery.md)"
    )]
    Gone {
        /// The data directory.
        path: PathBuf,
        /// What a node has left there.
        found: PathBuf,
    },
    /// The directory is another node's, or of another cluster.
    #[error("{path} belongs to {field} {found}, this node is of {field} {expected}: nothing was changed")]
    Mismatch {
        /// The file.
        path: PathBuf,
        /// `cluster` or `node`.
        field: &'static str,
        /// As found.
        found: String,
        /// As configured.
        expected: String,
    },
}

/// A replica that was made in this directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedReplica {
    /// Its group.
    pub group: u64,
    /// Its shard (`META_SHARD` for the meta group).
    pub shard: u32,
    /// Its id.
    pub replica: u64,
    /// The keys it owns, both ends inclusive.
    pub range_start: u64,
    /// See `range_start`.
    pub range_end: u64,
    /// It takes part in its group: the meta group knows that it is here, so that it can be missed.
    pub started: bool,
    /// Drawn when it was made, and known to the meta group: no other disk's replica of this id has it.
    #[serde(default)]
    pub making: u64,
    /// It was found damaged: it never starts again, and stays only until its successor has what it had.
    #[serde(default)]
    pub damaged: bool,
}

/// The identity file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: String,
    /// The node's number.
    pub node: u64,
    /// Every replica that was made here and not destroyed.
    pub replicas: Vec<ListedReplica>,
    /// Replicas of the cluster, here or elsewhere, that were given up by unsafe recoveries.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub given_up: BTreeSet<u64>,
    /// Of a clone: its nodes' first addresses, which replace those in the meta state that it was copied with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cloned: BTreeMap<u64, String>,
}

impl ListedReplica {
    /// Its key in the log.
    pub fn key(&self) -> GroupKey {
        GroupKey { group: self.group, replica: self.replica }
    }

    /// Whether a key is in its range.
    pub fn holds(&self, key: u64) -> bool {
        self.group != META_GROUP && (self.range_start..=self.range_end).contains(&key)
    }

    /// Its name in messages.
    pub fn name(&self) -> String {
        if self.group == META_GROUP {
            format!("replica {} of the meta group", self.replica)
        } else {
            format!("replica {} of group {} (shard {})", self.replica, self.group, self.shard)
        }
    }
}

impl Identity {
    /// The file's name in a data directory.
    pub const FILE_NAME: &str = FILE_NAME;

    /// Reads the file, whichever node it belongs to.
    ///
    /// # Errors
    /// It is unreadable, damaged or of an unknown version.
    pub fn read_on(disk: &dyn Disk, data: &Path) -> Result<Option<Self>, DurableFileError> {
        let path = data.join(FILE_NAME);
        let body = durable_file::read_on(disk, &path, MAGIC, VERSION_PLAIN..=VERSION)?;
        body.map(|body| Self::decode(&body))
            .transpose()
            .map_err(|error| DurableFileError::Corrupt { path, what: error.to_string() })
    }

    /// Whether there is a file that began as an identity, whatever became of the rest of it.
    pub fn has_begun(directory: &Path) -> bool {
        std::fs::read(directory.join(Self::FILE_NAME)).is_ok_and(|bytes| bytes.starts_with(&MAGIC))
    }

    /// In words, why a replica does not take part in its group; `None` when it does.
    pub fn absence(&self, listed: &ListedReplica) -> Option<&'static str> {
        if self.given_up.contains(&listed.replica) {
            Some("given up by an unsafe recovery")
        } else if listed.damaged {
            Some("found damaged before; it is being replaced")
        } else if !listed.started {
            Some("never started")
        } else {
            None
        }
    }

    /// Reads the identity of `data`; `None` when the directory is new. `cluster_id` may be empty: any cluster.
    ///
    /// # Errors
    /// [`IdentityError::Mismatch`] when it is not of this cluster and node, [`IdentityError::Gone`] when there is none, and a replica.
    pub fn read(data: &Path, cluster_id: &str, node: u64) -> Result<Option<Self>, IdentityError> {
        let path = data.join(FILE_NAME);
        let identity = match Self::read_on(&RealDisk, data) {
            Ok(Some(identity)) => identity,
            Ok(None) => {
                return match any_replica(data)? {
                    Some(found) => Err(IdentityError::Gone { path: data.to_owned(), found }),
                    None => Ok(None),
                };
            }
            Err(DurableFileError::Corrupt { path, what }) => {
                return Err(IdentityError::Malformed { path, what });
            }
            Err(error) => return Err(error.into()),
        };
        let mismatch = |field, found: String, expected: String| {
            Err(IdentityError::Mismatch { path: path.clone(), field, found, expected })
        };
        if !cluster_id.is_empty() && identity.cluster_id != cluster_id {
            return mismatch("cluster", identity.cluster_id, cluster_id.into());
        }
        if identity.node != node {
            return mismatch("node", identity.node.to_string(), node.to_string());
        }
        Ok(Some(identity))
    }

    fn decode(body: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(body)
    }

    /// Replaces the identity of `data`, durably.
    ///
    /// # Errors
    /// What the disk said.
    pub fn write(&self, data: &Path) -> Result<(), IdentityError> {
        let path = data.join(FILE_NAME);
        let body = serde_json::to_vec(self)
            .map_err(|e| IdentityError::Malformed { path: path.clone(), what: e.to_string() })?;
        let version = if self.given_up.is_empty() { VERSION_PLAIN } else { VERSION_GIVEN_UP };
        let version = if self.cloned.is_empty() { version } else { VERSION };
        Ok(durable_file::write(&path, MAGIC, version, &body)?)
    }

    /// Adds a replica, or changes what is known of it.
    #[must_use]
    pub fn with(&self, listed: ListedReplica) -> Self {
        let mut changed = self.without(listed.replica);
        changed.replicas.push(listed);
        changed.replicas.sort_by_key(|r| r.group);
        changed
    }

    /// Takes a replica off the list.
    #[must_use]
    pub fn without(&self, replica: u64) -> Self {
        let mut changed = self.clone();
        changed.replicas.retain(|r| r.replica != replica);
        changed
    }
}

/// The folder of a replica, if there is one. The folder around them says nothing: the disk's probe lies there from the first start on,
/// before there is any cluster.
fn any_replica(data: &Path) -> Result<Option<PathBuf>, DurableFileError> {
    let replicas = data.join("replicas");
    let failed = |source| DurableFileError::Io { path: replicas.clone(), source };
    let entries = match std::fs::read_dir(&replicas) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if replica_of(&entry.file_name()).is_some() {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}

/// Whose folder it is, by its name: `<group>-<replica>`.
pub(super) fn replica_of(name: &OsStr) -> Option<(u64, u64)> {
    let (group, replica) = name.to_str()?.split_once('-')?;
    Some((group.parse().ok()?, replica.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use evershard_formats::golden::server_golden;
    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    fn example() -> Identity {
        let listed = ListedReplica {
            group: 1,
            shard: 0,
            replica: 12,
            range_start: 0,
            range_end: u64::MAX,
            started: true,
            making: 99,
            damaged: false,
        };
        Identity {
            cluster_id: "c".into(),
            node: 1,
            replicas: vec![listed],
            given_up: BTreeSet::new(),
            cloned: BTreeMap::new(),
        }
    }

    fn recovered() -> Identity {
        Identity { given_up: [7, 8].into(), ..example() }
    }

    #[test]
    fn version_1_stays_as_it_is() {
        let encoded = serde_json::to_vec(&example()).expect("json");
        let bytes = server_golden("identity-1.json", &encoded);
        assert_eq!(Identity::decode(&bytes).expect("of version 1"), example());
    }

    #[test]
    fn version_3_stays_as_it_is() {
        let clone = Identity { cloned: [(1, "http://staging-1".into())].into(), ..example() };
        let bytes = server_golden("identity-3.json", &serde_json::to_vec(&clone).expect("json"));
        assert_eq!(Identity::decode(&bytes).expect("of version 3"), clone);
    }

    #[test]
    fn version_2_stays_as_it_is() {
        let encoded = serde_json::to_vec(&recovered()).expect("json");
        let bytes = server_golden("identity-2.json", &encoded);
        assert_eq!(Identity::decode(&bytes).expect("of version 2"), recovered());
    }

    #[test]
    fn an_older_build_reads_it_until_something_was_given_up() {
        let directory = tempfile::tempdir().expect("tempdir");
        let data = directory.path();
        let path = data.join(FILE_NAME);
        example().write(data).expect("write");
        assert!(durable_file::read(&path, MAGIC, VERSION_PLAIN).is_ok());
        recovered().write(data).expect("write");
        let refused = durable_file::read(&path, MAGIC, VERSION_PLAIN);
        assert_matches!(refused, Err(DurableFileError::OtherVersion { found: 2, .. }));
        assert_eq!(Identity::read(data, "c", 1).expect("read"), Some(recovered()));
    }

    proptest! {
        /// The checksum is the file's; what it lets through is still not believed.
        #[test]
        fn fuzz_identity(bytes in bytes_or_damaged(Just(serde_json::to_vec(&recovered()).expect("json")))) {
            let _ = frugal(bytes.len(), || Identity::decode(&bytes));
        }
    }

    #[test]
    fn a_directory_with_replicas_and_no_identity_is_not_new() {
        let directory = tempfile::tempdir().expect("tempdir");
        let data = directory.path();
        // As a first start may leave it that is killed in the middle of writing the identity.
        for folder in ["log", "replicas"] {
            std::fs::create_dir(data.join(folder)).expect("a folder");
        }
        std::fs::write(data.join("replicas/disk-probe"), [0]).expect("a file");
        std::fs::write(data.join("identity.tmp"), "EVID").expect("a file");
        assert_eq!(Identity::read(data, "c", 1).expect("new"), None);

        std::fs::create_dir(data.join("replicas/1-12")).expect("a folder");
        let refused = Identity::read(data, "c", 1).expect_err("a replica without an identity").to_string();
        assert!(refused.contains("replicas/1-12 is there") && refused.contains("set-aside"), "{refused}");
        example().write(data).expect("write");
        assert_eq!(Identity::read(data, "c", 1).expect("read"), Some(example()));
    }

    #[test]
    fn a_directory_of_another_cluster_or_node_is_refused() {
        let directory = tempfile::tempdir().expect("tempdir");
        let data = directory.path();
        assert_eq!(Identity::read(data, "", 1).expect("new"), None);
        let identity = Identity {
            cluster_id: "c".into(),
            node: 1,
            replicas: vec![],
            given_up: BTreeSet::new(),
            cloned: BTreeMap::new(),
        };
        identity.write(data).expect("write");
        assert_eq!(Identity::read(data, "c", 1).expect("ours"), Some(identity));
        let error = Identity::read(data, "d", 1).expect_err("another cluster").to_string();
        assert!(error.contains("cluster c") && error.contains("cluster d"), "{error}");
        assert!(Identity::read(data, "c", 2).is_err());
    }
}
