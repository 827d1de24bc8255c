//! Turns a copy of a data directory into that of another cluster's node.
//!
//! Only the local files change here. The replicas' meta states are of different log positions, so the new id reaches
//! them through the log, when the clone first has a leader (`control::membership::adoption`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use evershard_storage::disk::RealDisk;

use super::{Identity, IdentityError, NodeError};
use crate::incarnation::{INCARNATIONS_FILE, REFUSED_FILE};

const CLUSTER_ID_BYTES_MAX: usize = 64;

/// Gives a stopped node a new cluster id, and the addresses of that cluster's nodes. After an interruption, or with
/// corrected addresses, call it again.
///
/// # Errors
/// [`NodeError::NotCloned`] for arguments that do not fit; or the disk fails.
pub fn make_clone(data: &Path, cluster_id: &str, peers: &BTreeMap<u64, String>) -> Result<(), NodeError> {
    let refused = |reason| NodeError::NotCloned { path: data.to_owned(), reason };
    let identity = Identity::read_on(&RealDisk, data).map_err(IdentityError::File)?;
    let identity = identity.ok_or_else(|| refused("it belongs to no cluster".into()))?;
    check(&identity, cluster_id, peers).map_err(refused)?;
    // The identity goes first: from here on, the original refuses this node.
    let identity = Identity { cluster_id: cluster_id.to_owned(), cloned: peers.clone(), ..identity };
    identity.write(data)?;
    for listed in identity.replicas.iter().filter(|listed| !listed.damaged) {
        let directory = data.join("replicas").join(format!("{}-{}", listed.group, listed.replica));
        evershard_storage::rocks::set_cluster(&RealDisk, &directory, cluster_id)?;
    }
    for path in [INCARNATIONS_FILE, REFUSED_FILE].map(|name| data.join(name)) {
        match std::fs::remove_file(&path) {
            Err(source) if source.kind() != ErrorKind::NotFound => {
                return Err(NodeError::Io { path, source });
            }
            _ => {}
        }
    }
    Ok(())
}

fn check(identity: &Identity, cluster_id: &str, peers: &BTreeMap<u64, String>) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=CLUSTER_ID_BYTES_MAX).contains(&cluster_id.len()) || !cluster_id.bytes().all(is_plain) {
        return Err(format!("a cluster id has 1 to {CLUSTER_ID_BYTES_MAX} letters, digits, '-' or '_'"));
    }
    if identity.cluster_id == cluster_id && identity.cloned.is_empty() {
        return Err(format!("{cluster_id} is the id of the original: choose a new one"));
    }
    if !peers.contains_key(&identity.node) {
        return Err(format!("it is node {}, which has no address among the peers", identity.node));
    }
    for (node, address) in peers {
        if !url::Url::parse(address).is_ok_and(|url| ["http", "https"].contains(&url.scheme())) {
            return Err(format!("the address of node {node}, {address:?}, is not like http://host:port"));
        }
        if peers.range(..node).any(|(_, other)| other == address) {
            return Err(format!("two nodes have the address {address}"));
        }
    }
    Ok(())
}
