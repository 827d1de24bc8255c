//! Quarantine: replicas that neither vote nor serve, because they are lost or have halted.
//!
//! Invariants:
//! - that a replica is lost is written down before anything else happens to it: it never starts again;
//! - one that only halted has lost nothing: it is opened again after a pause.
//!
//! Not here: which they are at the moment (`replicas`), finding out at the start (`replica_start`), giving successors (`admission`).

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;

use super::identity_store::IdentityStore;
use super::manager::ReplicaManager;
use super::raft_host::RaftHost;
use super::registry::{Quarantined, Replicas};
use super::retries::STOPPED_PAUSE;
use super::storage::Storage;

/// Takes halted and damaged replicas out of service.
#[derive(new)]
pub struct Quarantine {
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    raft_host: Arc<RaftHost>,
    identity: Arc<IdentityStore>,
    manager: Arc<ReplicaManager>,
}

impl Quarantine {
    /// A replica that halted or whose flush found damage: ends its group, so that it neither votes nor serves. One that only
    /// halted (an entry of a newer version, a full disk in the middle of an install) has lost nothing: it is not replaced,
    /// and opened again after a pause, as at the start of the node.
    pub async fn quarantine_halted(&self) {
        self.lose_damaged_logs();
        // Corruption that was found just as a replica was opened, or while it was the only voter.
        for shard in self.replicas.shards() {
            if let Some(reason) = shard.machine.rows().damage.reason() {
                self.replicas.withdraw(shard.listed, &shard.raft, &shard.machine, reason);
            }
        }
        let shards = self.replicas.shards();
        let meta = self.replicas.meta();
        let all = shards
            .iter()
            .map(|r| (r.listed, r.raft.clone()))
            .chain(meta.iter().map(|m| (m.listed, m.raft.clone())));
        for (listed, raft) in all {
            let Some(reason) = raft.halted() else { continue };
            self.storage.flusher.remove(listed.group, listed.replica).await;
            self.replicas.quarantine(Quarantined { listed, reason, is_lost: false });
        }
        self.write_down_lost().await;
        // A quarantined replica's group must not go on voting.
        let Ok(registry) = self.raft_host.registry() else { return };
        for found in self.replicas.quarantined() {
            if self.replicas.witness(found.listed.replica).is_some() {
                self.storage.flusher.remove(found.listed.group, found.listed.replica).await;
                continue;
            }
            let open = registry.group(found.listed.group).filter(|g| g.replica() == found.listed.replica);
            if open.is_some() {
                // It may have been added in the moment in which its damage was found, and its successor needs the place.
                self.replicas.take_down(found.listed);
                self.storage.flusher.remove(found.listed.group, found.listed.replica).await;
                let closed = tokio::time::timeout(Duration::from_secs(5), registry.close(found.listed.group));
                if let Ok(Err(error)) = closed.await {
                    tracing::error!(group = found.listed.group, %error, "cannot stop a quarantined replica");
                }
            } else if !found.is_lost && self.manager.retries.has_rested(found.listed.replica) {
                // From here on it is one of those that are still to be started.
                self.replicas.remove(found.listed);
            }
        }
    }

    /// That a replica is lost must outlive this process, and its successor waits for that: tried until the disk takes it.
    async fn write_down_lost(&self) {
        let unwritten = self.identity.listed().into_iter().filter(|r| !r.damaged).map(|r| r.replica);
        let unwritten: Vec<u64> = unwritten.collect();
        for found in self.replicas.quarantined() {
            let replica = found.listed.replica;

            if !found.is_lost || !unwritten.contains(&replica) || self.manager.retries.rests(replica) {
                continue;
            }
            if let Err(error) = self.manager.lose_for(found.listed, found.reason).await {
                tracing::error!(
                    group = found.listed.group, replica, %error,
                    "cannot record a replica as lost; retrying"
                );
                self.manager.retries.postpone(replica, STOPPED_PAUSE);
            } else {
                self.manager.retries.reset(replica);
            }
        }
    }

    /// Replicas whose logs were found damaged while they ran. Before they are looked at as halted, which they soon are: for
    /// a log with a hole there is no opening again.
    fn lose_damaged_logs(&self) {
        for (key, reason) in self.storage.log.damaged() {
            let listed = self.identity.listed().into_iter().find(|r| r.replica == key.replica && !r.damaged);
            let is_known =
                self.replicas.quarantined().iter().any(|q| q.is_lost && q.listed.replica == key.replica);
            if let Some(listed) = listed.filter(|_| !is_known) {
                let reason = format!("its log is damaged: {reason}");
                self.replicas.quarantine(Quarantined { listed, reason, is_lost: true });
            }
        }
    }
}
