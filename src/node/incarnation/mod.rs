//! Tells a node from its copies, and from earlier states of its disk.
//!
//! Each start of a node is an *incarnation* with a random id, which its disk stores after those of its predecessors.
//! Peers remember the latest. Every call between nodes names the incarnations of both ends, and fails unless each is
//! the one that the other remembers. `control::membership::greeter` decides when a new one replaces it.

mod file;
mod peers;

use std::path::PathBuf;
use std::sync::OnceLock;

use evershard_config::ServerConfig;
use evershard_process::random_id;
use evershard_proto::CLUSTER_METADATA;
use evershard_proto::v1::{ErrorKind, Greeting, Incarnation, StoredIncarnations};
use evershard_security::IdentityCheck;
use evershard_storage::durable_file::DurableFileError;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tonic::Status;
use tonic::codegen::http::HeaderMap;

pub use self::file::{INCARNATIONS_FILE, REFUSED_FILE};
use self::peers::Peers;
pub use self::peers::{Witness, running};
use crate::error::RequestError;

/// Metadata of calls between nodes, and of their replies: `NODE:INCARNATION`.
const METADATA: &str = "evershard-incarnation";
/// A peer that has missed more starts than these cannot check them.
const STARTS_MAX: usize = 64;

/// The incarnations of this node and its peers.
#[derive(Debug)]
pub struct Incarnations {
    data: PathBuf,
    pub node: u64,
    pub id: u64,
    /// Where this disk last ran.
    pub former_address: String,
    pub cluster_id: OnceLock<String>,
    /// What the disk had before this start.
    found: StoredIncarnations,
    /// As on the disk.
    stored: Mutex<StoredIncarnations>,
    saving: Mutex<()>,
    pub peers: RwLock<Peers>,
    /// Notified when a call names an incarnation that is not remembered.
    pub met_stranger: Notify,
}

impl Incarnations {
    /// Begins an incarnation. Blocks on the disk.
    pub(crate) fn begin(config: &ServerConfig) -> Result<Self, DurableFileError> {
        let found = file::read(&config.data)?;
        let mut stored = found.clone();
        let own = stored.own.get_or_insert_default();
        own.node = config.node_id;
        own.incarnations.push(Incarnation { id: random_id(), number: running(own).number + 1, progress: 0 });
        own.incarnations.drain(..own.incarnations.len().saturating_sub(STARTS_MAX));
        if let Err(error) = file::write(&config.data, &stored) {
            // A node must start on a full disk, and its peers must not remember an id that the disk lacks.
            tracing::warn!(%error, "cannot record this start; peers cannot tell it from the previous one");
            stored = if found.own.is_some() { found.clone() } else { stored };
        }
        let own = stored.own.clone().unwrap_or_default();
        Ok(Incarnations {
            data: config.data.clone(),
            node: config.node_id,
            id: running(&own).id,
            former_address: own.address,
            cluster_id: OnceLock::new(),
            peers: RwLock::new(Peers::of(&stored)),
            found,
            stored: Mutex::new(stored),
            saving: Mutex::default(),
            met_stranger: Notify::new(),
        })
    }

    /// Undoes the record of a start that was refused, so that it pushes no earlier one off the list. No peer remembers
    /// it. Blocks on the disk.
    pub fn forget_start(&self) -> Result<(), DurableFileError> {
        file::write(&self.data, &self.found)
    }

    /// The latest starts on this disk.
    pub fn own(&self) -> Vec<Incarnation> {
        self.stored.lock().own.as_ref().map(|own| own.incarnations.clone()).unwrap_or_default()
    }

    /// Stores what has changed. Blocks on the disk.
    pub fn save(&self, address: &str, has_written: bool, is_stopping: bool) -> Result<(), DurableFileError> {
        let _saving = self.saving.lock();
        let mut own = Greeting {
            node: self.node,
            address: address.to_owned(),
            incarnations: self.own(),
            ..Greeting::default()
        };
        if let Some(running) = own.incarnations.last_mut() {
            running.progress += u64::from(has_written);
        }
        let changed = StoredIncarnations { own: Some(own), ..self.peers.read().to_store(is_stopping) };
        if *self.stored.lock() != changed {
            file::write(&self.data, &changed)?;
            *self.stored.lock() = changed;
        }
        Ok(())
    }

    /// Names this incarnation in a call or a reply.
    pub fn sign(&self, headers: &mut HeaderMap) {
        if let Ok(value) = format!("{}:{}", self.node, self.id).try_into() {
            headers.insert(METADATA, value);
        }
    }

    /// The node and the incarnation that sent these headers. `None` for clients and older builds.
    pub fn sender(headers: &HeaderMap) -> Option<(u64, u64)> {
        let (node, id) = headers.get(METADATA)?.to_str().ok()?.split_once(':')?;
        Some((node.parse().ok()?, id.parse().ok()?))
    }

    /// Refuses an incarnation if another one of its node is remembered.
    pub fn admit(&self, (node, id): (u64, u64)) -> Result<(), RequestError> {
        let known = self.peers.read().known.get(&node).map(|peer| running(&peer.greeting).id);
        let known = if node == self.node { Some(self.id) } else { known };
        if known != Some(id) {
            self.met_stranger.notify_one();
        }
        if known.is_none_or(|known| known == id) {
            return Ok(());
        }
        let what = format!(
            "node {} has not admitted this start of node {node}: check `evershardctl health`",
            self.node
        );
        Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
    }
}

impl IdentityCheck for Incarnations {
    fn introduce(&self, path: &str, headers: &mut HeaderMap) {
        // These are for finding out who is there, and for forming a cluster.
        let is_for_anyone = path.ends_with("/GetNodeStatus") || path.ends_with("/CreateReplica");
        let cluster = self.cluster_id.get().filter(|_| !is_for_anyone);
        let Some(cluster) = cluster.and_then(|id| id.as_str().try_into().ok()) else { return };
        headers.insert(CLUSTER_METADATA, cluster);
        if !path.ends_with("/Greet") {
            self.sign(headers);
        }
    }

    fn check(&self, headers: &HeaderMap) -> Result<(), Status> {
        Ok(Self::sender(headers).map_or(Ok(()), |sender| self.admit(sender))?)
    }
}
