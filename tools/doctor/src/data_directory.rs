//! A node's data directory: kept from the node while it is looked at.
//!
//! ```text
//! identity                        whose it is, and its replicas
//! log/                            the node's log; log/lock is locked by a node that runs
//! replicas/<group>-<replica>/     a replica's store, or the meta group's state
//! ```
//!
//! Not here: what the files hold (`formats`, the storage crate).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use evershard_storage::disk::{DirectoryLock, Disk, ReadOnlyDisk};
use evershard_storage::log::{GroupKey, LogError, LogInspection, LogOptions};

use crate::error::DoctorError;
use crate::formats::{Identity, ListedReplica};

/// A data directory that no node has open, nor opens while this lives.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    /// `None` when no log was ever made.
    lock: Option<DirectoryLock>,
}

impl DataDirectory {
    pub(crate) fn open(path: &Path) -> Result<Self, DoctorError> {
        let log = path.join("log");
        // Replicas alone are what an interrupted `set-aside` leaves where there was no identity.
        if !path.join(Identity::FILE_NAME).is_file() && !log.is_dir() && !path.join("replicas").is_dir() {
            // What `evershard dev` lays out: the node's folder has the data directory in it.
            let inner = path.join("data");
            let hint = if inner.join("log").is_dir() {
                format!("; did you mean {}?", inner.display())
            } else {
                String::new()
            };
            return Err(DoctorError::NoData { path: path.to_owned(), hint });
        }
        let lock = match ReadOnlyDisk.lock(&log.join("lock")) {
            Ok(lock) => Some(lock),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(DoctorError::Running { path: path.to_owned() });
            }
            Err(source) => return Err(DoctorError::Io { path: log.join("lock"), source }),
        };
        Ok(DataDirectory { path: path.to_owned(), lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether a node made it. Others have a `log` as well, /var among them; and of a node's any part may be lost or damaged, so one is
    /// enough.
    pub(crate) fn is_a_nodes(&self) -> bool {
        let has_replicas = || self.folders().is_ok_and(|found| !found.is_empty());
        self.lock.is_some() || Identity::has_begun(&self.path) || has_replicas()
    }

    /// `None` when the node never belonged to a cluster.
    pub(crate) fn identity(&self) -> Result<Option<Identity>, DoctorError> {
        Ok(Identity::read_on(&ReadOnlyDisk, &self.path)?)
    }

    /// The replicas that the identity lists.
    pub(crate) fn listed(&self) -> Result<Vec<ListedReplica>, DoctorError> {
        Ok(self.identity()?.map_or_else(Vec::new, |identity| identity.replicas))
    }

    /// What opening the log would find.
    pub(crate) fn log(&self) -> Result<LogInspection, LogError> {
        LogInspection::look(&LogOptions::new(self.path.join("log")), &ReadOnlyDisk)
    }

    pub(crate) fn replica(&self, listed: &ListedReplica) -> PathBuf {
        self.path.join("replicas").join(format!("{}-{}", listed.group, listed.replica))
    }

    /// The replicas that have a folder, listed or not.
    pub(crate) fn folders(&self) -> Result<Vec<GroupKey>, DoctorError> {
        let replicas = self.path.join("replicas");
        let names = match ReadOnlyDisk.list(&replicas) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(source) => return Err(DoctorError::Io { path: replicas, source }),
        };
        let key = |name: &String| {
            let (group, replica) = name.split_once('-')?;
            Some(GroupKey { group: group.parse().ok()?, replica: replica.parse().ok()? })
        };
        Ok(names.iter().filter_map(key).collect())
    }
}
