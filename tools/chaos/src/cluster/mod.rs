//! A cluster to break: its servers, power over their processes, and what they say of themselves.
//!
//! It is our own (`server`), with proxies before every door, or one that `evershard dev` runs (`dev`).
//!
//! Invariant: a server that is down without having been ended by us has fallen, and [`Cluster::fallen`] tells, also after we have ended it and
//! started it again.

mod dev;
mod look;
mod ports;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use evershard::metrics;
use evershard_proto::v1::{GetNodeStatusRequest, InitClusterRequest, NodeAddress, ShardDescription};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::error::ChaosError;
use crate::proxy::Network;
use crate::resources::Resources;
use dev::DevCluster;
pub(crate) use look::Look;
use look::{Observer, observer};
use ports::Reservation;
use server::{Flags, Server};

const READY_WITHIN: Duration = Duration::from_secs(120);
/// How long a process may take to be gone after a kill -9, with much memory.
const GONE_WITHIN: Duration = Duration::from_secs(20);
/// A server that has not told its metrics by then is down, frozen or busy.
const METRICS_WITHIN: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);

/// What a cluster of our own is made of.
#[derive(Debug)]
pub(crate) struct Shape {
    pub(crate) program: PathBuf,
    pub(crate) nodes: u64,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) server_args: Vec<String>,
}

#[derive(Debug)]
enum Keeper {
    Own(BTreeMap<u64, Server>),
    Dev(DevCluster),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// What clients are given.
    pub(crate) endpoints: String,
    /// Between the parties of a cluster of our own.
    pub(crate) network: Option<Arc<Network>>,
    keeper: Keeper,
    observers: BTreeMap<u64, Observer>,
    /// Ended by us.
    down: Mutex<BTreeSet<u64>>,
    /// What would be forgotten when a server is started again.
    fallen_before: Mutex<Vec<(u64, String)>>,
    _ports: Vec<Reservation>,
}

impl Cluster {
    /// Starts servers in `dir` and makes them a cluster. To be awaited where [`Server::start`] says.
    pub(crate) async fn start(shape: &Shape, dir: &Path) -> Result<Self, ChaosError> {
        let reserved: Result<Vec<_>, _> = (0..shape.nodes * 3).map(|_| Reservation::new()).collect();
        let reserved = reserved.map_err(|source| ChaosError::Listen { port: 0, source })?;
        let ports: Vec<u16> = reserved.iter().map(|reservation| reservation.port).collect();
        let doors: Vec<String> =
            ports.chunks_exact(3).map(|ports| format!("http://127.0.0.1:{}", ports[0])).collect();
        let network = Network::new(1..=shape.nodes);
        let (mut servers, mut observers) = (BTreeMap::new(), BTreeMap::new());
        for ((node, ports), door) in (1..).zip(ports.chunks_exact(3)).zip(&doors) {
            let flags = Flags {
                node,
                grpc_port: ports[1],
                http_port: ports[2],
                advertise: door.clone(),
                peers: doors.join(","),
                more: shape.server_args.clone(),
            };
            let server = Server::new(&shape.program, flags, dir)?;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports[0]))
                .await
                .map_err(|source| ChaosError::Listen { port: ports[0], source })?;
            network.open_door(node, listener, server.address());
            observers.insert(node, observer(&format!("http://{}", server.address()))?);
            servers.insert(node, server);
        }
        let cluster = Cluster {
            endpoints: doors.join(","),
            network: Some(network),
            keeper: Keeper::Own(servers),
            observers,
            down: Mutex::default(),
            fallen_before: Mutex::default(),
            _ports: reserved,
        };
        for node in cluster.nodes() {
            cluster.start_node(node).await?;
        }
        let addresses = cluster.nodes().into_iter().zip(doors);
        cluster
            .create(InitClusterRequest {
                nodes: addresses.map(|(id, address)| NodeAddress { id, address }).collect(),
                shards: shape.shards,
                replicas: shape.replicas,
                cluster_version: None,
            })
            .await?;
        Ok(cluster)
    }

    /// The cluster of `evershard dev` that wrote the file `endpoints`. All its servers must answer.
    pub(crate) async fn attach(endpoints: &Path, program: &Path) -> Result<Self, ChaosError> {
        let (dev, addresses) = DevCluster::of(endpoints, program)?;
        let mut observers = BTreeMap::new();
        for address in addresses.split(',') {
            let mut observer = observer(address)?;
            let answer = observer.get_node_status(GetNodeStatusRequest::default()).await;
            let status = answer.map_err(|status| ChaosError::Silent {
                address: address.to_owned(),
                message: status.message().to_owned(),
            })?;
            observers.insert(status.get_ref().node, observer);
        }
        Ok(Cluster {
            endpoints: addresses,
            network: None,
            keeper: Keeper::Dev(dev),
            observers,
            down: Mutex::default(),
            fallen_before: Mutex::default(),
            _ports: Vec::new(),
        })
    }

    async fn create(&self, request: InitClusterRequest) -> Result<(), ChaosError> {
        let deadline = Instant::now() + READY_WITHIN;
        let Some(mut first) = self.observers.values().next().cloned() else { return Ok(()) };
        loop {
            let missing = match first.init_cluster(request.clone()).await {
                Ok(_) => return Ok(()),
                // The reply to an earlier try was lost.
                Err(status) if status.code() == Code::AlreadyExists => return Ok(()),
                Err(status) => match status.code() {
                    Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                        status.message().to_owned()
                    }
                    _ => return Err(ChaosError::Init { status: Box::new(status) }),
                },
            };
            self.wait_on(deadline, missing).await?;
        }
    }

    /// A moment's rest for who waits until the cluster is ready; an error when there is nothing to wait for any more.
    async fn wait_on(&self, deadline: Instant, missing: String) -> Result<(), ChaosError> {
        if let Some((node, how)) = self.fallen().pop() {
            return Err(ChaosError::Ended { node, how });
        }
        if Instant::now() >= deadline {
            return Err(ChaosError::NotReady { seconds: READY_WITHIN.as_secs(), missing });
        }
        sleep(POLL).await;
        Ok(())
    }

    /// Waits until every server takes requests and every shard has a leader, and answers how they stand then.
    pub(crate) async fn await_leaders(&self, shards: &[ShardDescription]) -> Result<Look, ChaosError> {
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            let look = self.look().await;
            match look.is_ready(self.observers.len()).and_then(|()| look.committed(shards)) {
                Ok(_) => return Ok(look),
                Err(missing) => self.wait_on(deadline, missing).await?,
            }
        }
    }

    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.observers.keys().copied().collect()
    }

    pub(crate) async fn look(&self) -> Look {
        Look::at(&self.observers).await
    }

    /// The process id of a server, unless it is down.
    pub(crate) fn process(&self, node: u64) -> Option<u32> {
        match &self.keeper {
            Keeper::Own(servers) => servers.get(&node)?.process(),
            Keeper::Dev(dev) => dev.process(node),
        }
    }

    /// What a server takes of its machine; nothing when it is down.
    pub(crate) async fn taken(&self, node: u64) -> Option<Resources> {
        let process = self.process(node)?;
        let data = match &self.keeper {
            Keeper::Own(servers) => servers.get(&node)?.data(),
            Keeper::Dev(dev) => dev.data(node),
        };
        // Its folder is on a disk, which may take its time.
        spawn_blocking(move || Resources::of(process, &data)).await.ok()?
    }

    /// What a server of our own has counted since it was started: by the name of the metric with all its labels, or, all labels
    /// together, by its name alone.
    pub(crate) async fn counter(&self, node: u64, name: &str) -> Option<f64> {
        let address = self.http(node)?.to_string();
        metrics::counter(&metrics::read(&address, METRICS_WITHIN).await?, name)
    }

    fn http(&self, node: u64) -> Option<SocketAddr> {
        match &self.keeper {
            Keeper::Own(servers) => Some(servers.get(&node)?.http()),
            Keeper::Dev(_) => None,
        }
    }

    /// Servers that have fallen, and what each did: it ended by itself, or badly when it was told to.
    pub(crate) fn fallen(&self) -> Vec<(u64, String)> {
        let mut fallen = self.fallen_before.lock().clone();
        fallen.extend(self.nodes().into_iter().filter_map(|node| Some((node, self.fall_of(node)?))));
        fallen
    }

    /// Of a server that is down now.
    fn fall_of(&self, node: u64) -> Option<String> {
        if self.down.lock().contains(&node) {
            return None;
        }
        match &self.keeper {
            Keeper::Own(servers) => servers.get(&node)?.ended_by_itself(),
            Keeper::Dev(dev) => {
                dev.process(node).is_none().then(|| "ended by itself: see its log".to_owned())
            }
        }
    }

    /// kill -9; returns when the process is gone.
    pub(crate) async fn kill(&self, node: u64) -> Result<(), ChaosError> {
        self.end(node, libc::SIGKILL, "kill-node").await?;
        Ok(())
    }

    /// Ends a server in order; whether that is how it ended. With an error of its own it has fallen; one that took too long was killed.
    pub(crate) async fn stop(&self, node: u64) -> Result<bool, ChaosError> {
        let ended = self.end(node, libc::SIGTERM, "stop-node").await?;
        let Some(status) = ended.filter(|status| !status.success()) else { return Ok(true) };
        if status.signal() != Some(libc::SIGKILL) {
            let how = format!("was told to end, and did so with {status}; see its log");
            self.fallen_before.lock().push((node, how));
        }
        Ok(false)
    }

    /// Ends the servers of a cluster of our own, when the run is over; those of others go on.
    pub(crate) async fn end_all(&self) {
        if let Keeper::Own(servers) = &self.keeper {
            join_all(servers.values().map(|server| server.end(libc::SIGKILL))).await;
        }
    }

    /// How it ended, if that is known.
    async fn end(&self, node: u64, signal: i32, order: &str) -> Result<Option<ExitStatus>, ChaosError> {
        // Afterwards nobody could tell that it was down already.
        let fall = self.fall_of(node);
        self.fallen_before.lock().extend(fall.map(|how| (node, how)));
        self.down.lock().insert(node);
        match &self.keeper {
            Keeper::Own(servers) => {
                if let Some(server) = servers.get(&node) {
                    return Ok(server.end(signal).await);
                }
            }
            Keeper::Dev(dev) => {
                dev.order(order, node).await?;
                let deadline = Instant::now() + GONE_WITHIN;
                while dev.process(node).is_some() && Instant::now() < deadline {
                    sleep(POLL).await;
                }
            }
        }
        Ok(None)
    }

    /// Starts a server that is down; it keeps its data.
    pub(crate) async fn start_node(&self, node: u64) -> Result<(), ChaosError> {
        match &self.keeper {
            Keeper::Own(servers) => {
                if let Some(server) = servers.get(&node) {
                    let process = server.start()?;
                    if let Some(network) = &self.network {
                        network.belongs_to(process, node);
                    }
                }
            }
            Keeper::Dev(dev) => dev.order("start-node", node).await?,
        }
        self.down.lock().remove(&node);
        Ok(())
    }

    /// Freezes a server (SIGSTOP) or lets it go on (SIGCONT).
    pub(crate) fn signal(&self, node: u64, signal: i32) {
        match &self.keeper {
            Keeper::Own(servers) => {
                if let Some(server) = servers.get(&node) {
                    server.signal(signal);
                }
            }
            Keeper::Dev(dev) => {
                if let Some(process) = dev.process(node).and_then(|process| i32::try_from(process).ok()) {
                    // SAFETY: kill(2) takes no pointers. The file that names the process goes with it.
                    let _ = unsafe { libc::kill(process, signal) };
                }
            }
        }
    }
}
