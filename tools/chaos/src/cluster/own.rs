//! The servers that this tool starts itself, each behind a proxy. Ids are never reused.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use evershard_security::{Authority, Credentials};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::Shape;
use super::server::{Flags, Server};
use crate::error::ChaosError;
use crate::ports::Reservation;
use crate::proxy::Network;

#[derive(Debug)]
pub(super) struct OwnServers {
    pub(super) shape: Shape,
    dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    servers: BTreeMap<u64, Arc<Server>>,
    ports: BTreeMap<u64, [Reservation; 3]>,
    last_id: u64,
}

impl OwnServers {
    /// Starts empty.
    pub(super) fn new(shape: Shape, dir: &Path) -> Self {
        OwnServers { shape, dir: dir.to_path_buf(), state: Mutex::default() }
    }

    pub(super) fn authority(&self) -> Option<Authority> {
        self.shape.tls.then(|| Authority::at(self.dir.join("certs")))
    }

    pub(super) fn credentials(&self) -> Credentials {
        self.authority().map(|authority| authority.credentials("admin")).unwrap_or_default()
    }

    pub(super) fn url(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.shape.tls { "https" } else { "http" })
    }

    /// Prepares the next server and its proxy, without starting the process.
    pub(super) async fn create(&self, network: &Arc<Network>) -> Result<(u64, Arc<Server>), ChaosError> {
        let reserve = || Reservation::new(0).map_err(|source| ChaosError::Listen { port: 0, source });
        let ports = [reserve()?, reserve()?, reserve()?];
        let [port, grpc_port, http_port] = ports.each_ref().map(|reserved| reserved.port);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .map_err(|source| ChaosError::Listen { port, source })?;
        let mut state = self.state.lock();
        let node = state.last_id + 1;
        let mut more = self.shape.server_args.clone();
        more.extend(self.authority().iter().flat_map(|authority| authority.server_flags("127.0.0.1")));
        let flags = Flags { node, grpc_port, http_port, advertise: self.url(port), more };
        let server = Arc::new(Server::new(&self.shape.program, flags, &self.dir)?);
        network.open_door(node, listener, server.address());
        state.servers.insert(node, Arc::clone(&server));
        state.ports.insert(node, ports);
        state.last_id = node;
        Ok((node, server))
    }

    /// Makes `node` the id of the next server.
    pub(super) fn skip_to(&self, node: u64) {
        self.state.lock().last_id = node - 1;
    }

    pub(super) fn get(&self, node: u64) -> Option<Arc<Server>> {
        self.state.lock().servers.get(&node).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Server>> {
        self.state.lock().servers.values().cloned().collect()
    }

    /// The advertised URLs, comma-separated.
    pub(super) fn endpoints(&self) -> String {
        self.all().iter().map(|server| server.advertised()).collect::<Vec<&str>>().join(",")
    }

    /// Its ports stay reserved until [`Self::release_ports`].
    pub(super) fn remove(&self, node: u64) -> Option<Arc<Server>> {
        self.state.lock().servers.remove(&node)
    }

    /// Keeps the ports of the first servers, which clients still have as their endpoints.
    pub(super) fn release_ports(&self, node: u64) {
        if node > self.shape.nodes {
            self.state.lock().ports.remove(&node);
        }
    }
}
