//! Snapshots of the servers' disks, and other clusters beside this one.

use std::io;
use std::path::{Path, PathBuf};

use super::{Cluster, Shape};
use crate::error::ChaosError;

/// Added to a node's id to name its copy on the network. No fault targets such a party.
const COPIES_FROM: u64 = 1000;

/// Copies of some data directories, laid out like a cluster's directory.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) nodes: Vec<u64>,
    dir: PathBuf,
}

impl Snapshot {
    /// A new disk for one server.
    pub(crate) fn empty(node: u64, dir: PathBuf) -> Self {
        Snapshot { nodes: vec![node], dir }
    }

    pub(crate) fn data(&self, node: u64) -> PathBuf {
        self.dir.join(format!("node-{node}/data"))
    }
}

impl Cluster {
    /// It is atomic only in the simulator, where no server runs during the call.
    pub(crate) fn snapshot(&self, nodes: &[u64], dir: PathBuf) -> Result<Snapshot, ChaosError> {
        let snapshot = Snapshot { nodes: nodes.to_vec(), dir };
        for node in nodes {
            let Some(path) = self.own()?.get(*node).map(|server| server.data()) else { continue };
            copy_tree(&path, &snapshot.data(*node)).map_err(|source| ChaosError::File {
                action: "copy",
                path,
                source,
            })?;
        }
        Ok(snapshot)
    }

    /// Kills the snapshot's servers, and then restarts them from it.
    pub(crate) async fn roll_back(&self, snapshot: Snapshot) -> Result<(), ChaosError> {
        for node in &snapshot.nodes {
            self.wipe(*node).await?;
        }
        for node in &snapshot.nodes {
            let Some(path) = self.own()?.get(*node).map(|server| server.data()) else { continue };
            std::fs::rename(snapshot.data(*node), &path).map_err(|source| ChaosError::File {
                action: "replace",
                path,
                source,
            })?;
            self.start_node(*node).await?;
        }
        Ok(())
    }

    /// Prepares servers for the snapshot, with this cluster's flags and new addresses.
    pub(crate) async fn copies(&self, snapshot: &Snapshot) -> Result<Cluster, ChaosError> {
        let copies = Self::empty(self.own()?.shape.clone(), &snapshot.dir);
        for node in &snapshot.nodes {
            copies.own()?.skip_to(*node);
            copies.create_node().await?;
        }
        Ok(copies)
    }

    /// The copies can reach this cluster's servers during any network fault.
    pub(crate) async fn start_copies(&self, copies: &Cluster) -> Result<(), ChaosError> {
        for node in copies.nodes() {
            copies.start_node(node).await?;
            if let Some((network, process)) = self.network.as_ref().zip(copies.process(node)) {
                network.belongs_to(process, COPIES_FROM + node);
            }
        }
        Ok(())
    }

    /// Starts servers that [`Self::copies`] has prepared, with this cluster's servers as their peers.
    pub(crate) fn start_replacements(&self, replacements: &Cluster) -> Result<(), ChaosError> {
        let own = replacements.own()?;
        for (node, server) in replacements.nodes().into_iter().zip(own.all()) {
            let process = server.start(&*own.shape.host, &self.endpoints())?;
            self.network.iter().for_each(|network| network.belongs_to(process, COPIES_FROM + node));
        }
        Ok(())
    }

    /// From now until its next start, it is no failure if the server ends by itself.
    pub(crate) fn allow_exit(&self, node: u64) {
        self.down.lock().insert(node);
    }

    /// Starts an empty cluster of one server and the latest version, with this cluster's flags.
    pub(crate) async fn start_another(&self, dir: &Path) -> Result<Cluster, ChaosError> {
        let shape =
            Shape { nodes: 1, shards: 1, replicas: 1, cluster_version: None, ..self.own()?.shape.clone() };
        let other = Self::start(&shape, dir).await?;
        other.await_leaders().await?;
        Ok(other)
    }
}

/// Leaves out links.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let (kind, target) = (entry.file_type()?, to.join(entry.file_name()));
        if kind.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if kind.is_file() {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
