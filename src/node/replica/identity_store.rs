//! The node's identity in memory and on disk. The cluster id is set once and never changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_proto::v1::NodeAddress;
use parking_lot::Mutex;

use super::error::NodeError;
use super::identity::{Identity, ListedReplica};
use super::raft_host::RaftHost;
use crate::peer::RecoveryEpoch;

/// Owns the identity file.
#[derive(new)]
pub struct IdentityStore {
    config: Arc<ServerConfig>,
    recovery: RecoveryEpoch,
    raft_host: Arc<RaftHost>,
    /// As it is on the disk. Held for a moment only: tasks ask for it all the time.
    #[new(default)]
    identity: Mutex<Option<Identity>>,
    /// Held while it is written anew.
    #[new(default)]
    writing_identity: Mutex<()>,
}

impl IdentityStore {
    /// Continues with the identity that was found on disk.
    pub(crate) fn resume(&self, identity: Identity) -> Result<(), NodeError> {
        self.raft_host.open_registry(&identity.cluster_id)?;
        *self.identity.lock() = Some(identity);
        self.follow_recoveries();
        Ok(())
    }

    /// Makes this node one of `cluster_id`, durably; fine when it is already. Blocks on the disk.
    ///
    /// # Errors
    /// [`NodeError::WrongCluster`] when it belongs to another.
    pub fn adopt(&self, cluster_id: &str) -> Result<(), NodeError> {
        let _writing = self.writing_identity.lock();
        let own = self.identity.lock().as_ref().map(|own| own.cluster_id.clone());
        if let Some(own) = own {
            if own == cluster_id {
                return Ok(());
            }
            return Err(NodeError::WrongCluster { node: self.config.node_id, own, asked: cluster_id.into() });
        }
        if !self.config.cluster_id.is_empty() && self.config.cluster_id != cluster_id {
            return Err(NodeError::WrongCluster {
                node: self.config.node_id,
                own: self.config.cluster_id.clone(),
                asked: cluster_id.into(),
            });
        }
        let adopted = Identity {
            cluster_id: cluster_id.into(),
            node: self.config.node_id,
            replicas: Vec::new(),
            given_up: BTreeSet::new(),
            cloned: BTreeMap::new(),
        };
        adopted.write(&self.config.data)?;
        self.raft_host.open_registry(cluster_id)?;
        *self.identity.lock() = Some(adopted);
        tracing::info!(cluster_id, node = self.config.node_id, "joined the cluster");
        Ok(())
    }

    /// The cluster's id; empty before there is one.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.identity.lock().as_ref().map_or(String::new(), |i| i.cluster_id.clone())
    }

    /// The replicas on this node's list.
    #[must_use]
    pub fn listed(&self) -> Vec<ListedReplica> {
        self.identity.lock().as_ref().map_or(Vec::new(), |i| i.replicas.clone())
    }

    /// See [`Identity::cloned`].
    pub fn cloned(&self) -> Vec<NodeAddress> {
        let cloned = self.identity.lock().as_ref().map(|identity| identity.cloned.clone());
        cloned.into_iter().flatten().map(|(id, address)| NodeAddress { id, address }).collect()
    }

    pub fn change_identity(&self, change: impl FnOnce(&Identity) -> Identity) -> Result<(), NodeError> {
        let _writing = self.writing_identity.lock();
        let known = self.identity.lock().clone();
        let known = known.ok_or(NodeError::NoCluster { node: self.config.node_id })?;
        let changed = change(&known);
        changed.write(&self.config.data)?;
        *self.identity.lock() = Some(changed);
        Ok(())
    }

    pub fn directory_of(&self, listed: ListedReplica) -> PathBuf {
        self.config.data.join("replicas").join(format!("{}-{}", listed.group, listed.replica))
    }

    /// The replicas of this cluster that were given up, as far as this node has heard; ascending.
    #[must_use]
    pub fn given_up(&self) -> Vec<u64> {
        self.identity
            .lock()
            .as_ref()
            .map_or(Vec::new(), |identity| identity.given_up.iter().copied().collect())
    }

    pub(crate) fn is_given_up(&self, replica: u64) -> bool {
        self.identity.lock().as_ref().is_some_and(|identity| identity.given_up.contains(&replica))
    }

    /// Lets the lanes and the doors know the epoch that the identity says.
    pub fn follow_recoveries(&self) {
        let epoch = self.given_up().len() as u64;
        self.recovery.set(epoch);
        if let Ok(registry) = self.raft_host.registry() {
            registry.set_recovery_epoch(epoch);
        }
    }
}

/// Why a replica that was given up is quarantined.
pub const GIVEN_UP: &str = "it was given up by an unsafe recovery: its group went on without what it holds";
