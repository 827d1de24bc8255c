//! What a crash has left of replicas that are on no list, their logs and folders: it came between them and their line in the identity, when
//! a replica was made or destroyed. Nobody else asks for them, and they would take their room for ever.
//!
//! Invariants:
//! - nothing goes that the identity lists. What may be all that is left of a group is listed: lost replicas, those that an unsafe
//!   recovery gave up, those whose log is still to be archived. What `evershard-doctor set-aside` has put away does not lie here;
//! - nothing goes that this process has made: all of this comes before a replica is made or opened, or anything received.
//!
//! Not here: making and destroying replicas (`replica_start`).

use std::io::{self, ErrorKind};
use std::path::Path;

use evershard_storage::log::{GroupKey, Log, Recovery};

use super::identity::{Identity, replica_of};

/// Where replicas have folders of their own: their state, and what is sent and received of snapshots.
const PLACES: [&str; 3] = ["replicas", "outgoing", "incoming"];

/// Lets all of it go; `found` is what the log has, and names only replicas on the list then. Only while the node is being opened, with its
/// log locked: later there are folders of replicas that are not listed yet, and whoever makes one may be given up by its caller and go on.
/// Blocks on the disk.
pub(super) fn remove_leftovers(data: &Path, log: &Log, found: &mut Recovery, identity: &Identity) {
    forget_unlisted(log, found, identity);
    if let Err(error) = remove_unlisted(data, identity) {
        tracing::warn!(%error, "cannot remove the files of deleted replicas; retrying at the next start");
    }
}

/// Lets a log go whose replica is not on the list any more. Not waited for: a full disk keeps no node from starting, nor its agent from its
/// other replicas. What a crash leaves of it goes at the next start.
pub(super) fn forget_later(log: &Log, key: GroupKey) {
    let done = move |forgotten: io::Result<()>| {
        if let Err(error) = forgotten {
            tracing::warn!(
                group = key.group, replica = key.replica, %error,
                "cannot remove the log of a deleted replica"
            );
        }
    };
    log.forget_later(key, Box::new(done));
}

fn is_listed(identity: &Identity, group: u64, replica: u64) -> bool {
    identity.replicas.iter().any(|listed| (listed.group, listed.replica) == (group, replica))
}

fn forget_unlisted(log: &Log, found: &mut Recovery, identity: &Identity) {
    let is_listed = |key: &GroupKey| is_listed(identity, key.group, key.replica);
    let quarantined = found.quarantined.iter().map(|log| log.key);
    let all = found.groups.iter().map(|log| log.key).chain(quarantined);
    for key in all.filter(|key| !is_listed(key)) {
        tracing::info!(group = key.group, replica = key.replica, "removing the log of a deleted replica");
        forget_later(log, key);
    }
    found.groups.retain(|log| is_listed(&log.key));
    found.quarantined.retain(|log| is_listed(&log.key));
}

fn remove_unlisted(data: &Path, identity: &Identity) -> io::Result<()> {
    for place in PLACES {
        let folders = match std::fs::read_dir(data.join(place)) {
            Ok(folders) => folders,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        for folder in folders {
            let folder = folder?;
            let Some((group, replica)) = replica_of(&folder.file_name()) else { continue };
            if is_listed(identity, group, replica) {
                continue;
            }
            tracing::info!(path = %folder.path().display(), "removing leftover files of a deleted replica");
            std::fs::remove_dir_all(folder.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use evershard_storage::disk::RealDisk;
    use evershard_storage::log::{Driver, LogOptions};

    use super::*;
    use crate::replica::identity::ListedReplica;

    fn key(group: u64) -> GroupKey {
        GroupKey { group, replica: 10 + group }
    }

    /// With the replicas of these groups on its list; of the second one it is lost.
    fn identity(groups: [u64; 2]) -> Identity {
        let listed = |group| ListedReplica {
            group,
            shard: 0,
            replica: key(group).replica,
            range_start: 0,
            range_end: u64::MAX,
            started: true,
            making: 1,
            damaged: group == groups[1],
        };
        let replicas = groups.map(listed).to_vec();
        Identity {
            cluster_id: "c".into(),
            node: 1,
            replicas,
            given_up: BTreeSet::new(),
            cloned: Default::default(),
        }
    }

    #[test]
    fn a_log_whose_replica_is_not_on_the_list_is_forgotten() {
        let home = tempfile::tempdir().expect("a folder");
        let open = || {
            let options = LogOptions::new(home.path().join("log"));
            Log::open(options, Arc::new(RealDisk), Driver::Inline).expect("a log")
        };
        let keys = |found: &Recovery| {
            let quarantined = found.quarantined.iter().map(|log| log.key);
            found.groups.iter().map(|log| log.key).chain(quarantined).collect::<Vec<_>>()
        };
        let (log, _) = open();
        for key in [1, 2, 3, 4].map(key) {
            log.group(key.group, key.replica).expect("a new log");
        }
        for key in [3, 4].map(key) {
            log.quarantine(key, "it has a hole").expect("quarantined");
        }
        log.close().expect("closed");
        drop(log);

        let (log, mut found) = open();
        assert_eq!(keys(&found), [1, 2, 3, 4].map(key));
        forget_unlisted(&log, &mut found, &identity([1, 3]));
        assert_eq!(keys(&found), [1, 3].map(key), "the node knows nothing of the others");
        log.close().expect("closed");
        drop(log);
        assert_eq!(keys(&open().1), [1, 3].map(key), "nor does the log");
    }

    /// The agent of a node with a full disk has other replicas to tend.
    #[test]
    fn a_deleted_replica_is_not_waited_for_by_its_log() {
        let home = tempfile::tempdir().expect("a folder");
        let options = LogOptions::new(home.path().join("log"));
        let (log, _) = Log::open(options, Arc::new(RealDisk), Driver::Manual).expect("a log");
        log.group(1, 11).expect("a new log");
        while log.pump() {}
        forget_later(&log, key(1));
        assert!(log.queued_bytes() > 0, "nothing was written for it yet");
        while log.pump() {}
        assert!(log.group(1, 11).is_ok(), "it may be made anew");
    }

    #[test]
    fn only_folders_of_replicas_on_no_list_go() {
        let home = tempfile::tempdir().expect("a folder");
        let data = home.path();
        let identity = identity([1, 2]);
        remove_unlisted(data, &identity).expect("there is nothing yet");

        let stays =
            ["replicas/1-11", "replicas/2-12", "incoming/2-12", "replicas/x-13", "damaged-7/replicas/3-13"];
        let goes = ["replicas/3-13", "replicas/1-12", "outgoing/3-13", "incoming/3-13"];
        for folder in stays.iter().chain(&goes) {
            std::fs::create_dir_all(data.join(folder).join("rocks")).expect("made");
        }
        std::fs::write(data.join("replicas/disk-probe"), [0]).expect("written");
        remove_unlisted(data, &identity).expect("removed");
        assert!(data.join("replicas/disk-probe").exists());
        let is_there = |folder: &&str| data.join(folder).exists();
        assert_eq!(stays.iter().find(|folder| !is_there(folder)), None);
        assert_eq!(goes.iter().find(|folder| is_there(folder)), None);
    }
}
