//! A cluster to break: its servers, power over their processes, and what they say of themselves.
//!
//! It is our own (`own`), with proxies before every door, or one that `evershard dev` runs (`dev`).
//!
//! Invariant: a server that is down without having been ended by us has fallen, and [`Cluster::fallen`] tells, also after we have ended it and
//! started it again.

mod dev;
mod disks;
mod look;
mod members;
mod own;
mod server;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use evershard::{Credentials, metrics};
use evershard_proto::v1::{GetActivityRequest, GetNodeStatusRequest, InitClusterRequest, NodeAddress};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use crate::error::ChaosError;
use crate::host::Host;
use crate::proxy::Network;
use crate::resources::Resources;
use dev::DevCluster;
pub(crate) use disks::{Snapshot, copy_tree};
pub(crate) use look::Look;
use look::Observer;
use own::OwnServers;

const READY_WITHIN: Duration = Duration::from_mins(2);
/// How long a process may take to be gone after a kill -9, with much memory.
const GONE_WITHIN: Duration = Duration::from_secs(20);
/// A server that has not told its metrics by then is down, frozen or busy.
const METRICS_WITHIN: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);

/// What a cluster of our own is made of.
#[derive(Debug, Clone)]
pub(crate) struct Shape {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) program: PathBuf,
    pub(crate) nodes: u64,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) server_args: Vec<String>,
    pub(crate) tls: bool,
    /// To start with; `None` is the latest.
    pub(crate) cluster_version: Option<u32>,
}

#[derive(Debug)]
enum Keeper {
    Own(OwnServers),
    Dev(DevCluster),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Between the parties of a cluster of our own.
    pub(crate) network: Option<Arc<Network>>,
    keeper: Keeper,
    /// One for each current server.
    observers: Mutex<BTreeMap<u64, Observer>>,
    /// Ended by us.
    down: Mutex<BTreeSet<u64>>,
    /// What would be forgotten when a server is started again.
    fallen_before: Mutex<Vec<(u64, String)>>,
}

impl Cluster {
    fn new(keeper: Keeper, observers: BTreeMap<u64, Observer>) -> Self {
        Cluster {
            network: match &keeper {
                Keeper::Own(servers) => Some(Arc::new(Network::new(Arc::clone(&servers.shape.host)))),
                Keeper::Dev(_) => None,
            },
            keeper,
            observers: Mutex::new(observers),
            down: Mutex::default(),
            fallen_before: Mutex::default(),
        }
    }

    fn empty(shape: Shape, dir: &Path) -> Self {
        Self::new(Keeper::Own(OwnServers::new(shape, dir)), BTreeMap::new())
    }

    /// Starts servers in `dir` and makes them a cluster. To be awaited where `Server::start` says.
    pub(crate) async fn start(shape: &Shape, dir: &Path) -> Result<Self, ChaosError> {
        let cluster = Self::empty(shape.clone(), dir);
        if let Some(authority) = cluster.own()?.authority() {
            authority.prepare_loopback()?;
        }
        for _ in 0..shape.nodes {
            cluster.create_node().await?;
        }
        for node in cluster.nodes() {
            cluster.start_node(node).await?;
        }
        cluster.init(shape.shards, shape.replicas, shape.cluster_version).await?;
        Ok(cluster)
    }

    /// The cluster of `evershard dev` that wrote the file `endpoints`. All its servers must answer.
    pub(crate) async fn attach(endpoints: &Path, program: &Path) -> Result<Self, ChaosError> {
        let dev = DevCluster::of(endpoints, program)?;
        let mut observers = BTreeMap::new();
        for address in dev.endpoints.split(',') {
            let observer = look::observer(address, dev.credentials())?;
            let answer = observer.admin().get_node_status(GetNodeStatusRequest::default()).await;
            let status = answer.map_err(|status| ChaosError::Silent {
                address: address.to_owned(),
                message: status.message().to_owned(),
            })?;
            observers.insert(status.get_ref().node, observer);
        }
        Ok(Self::new(Keeper::Dev(dev), observers))
    }

    /// The URLs of the current servers, for clients.
    pub(crate) fn endpoints(&self) -> String {
        match &self.keeper {
            Keeper::Own(servers) => servers.endpoints(),
            Keeper::Dev(dev) => dev.endpoints.clone(),
        }
    }

    /// For clients.
    pub(crate) fn credentials(&self) -> Credentials {
        match &self.keeper {
            Keeper::Own(servers) => servers.credentials(),
            Keeper::Dev(dev) => dev.credentials(),
        }
    }

    /// Makes a cluster of the running, empty servers.
    pub(crate) async fn init(
        &self,
        shards: u32,
        replicas: u32,
        cluster_version: Option<u32>,
    ) -> Result<(), ChaosError> {
        let nodes =
            self.nodes().into_iter().map(|id| NodeAddress { id, address: self.endpoint(id) }).collect();
        let request = InitClusterRequest { nodes, shards, replicas, cluster_version };
        let deadline = Instant::now() + READY_WITHIN;
        let Some(mut first) = self.observers.lock().values().next().map(Observer::admin) else {
            return Ok(());
        };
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
    pub(crate) async fn await_leaders(&self) -> Result<Look, ChaosError> {
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            let look = self.look().await;
            match look.is_ready(self.nodes().len()).and_then(|()| look.committed()) {
                Ok(_) => return Ok(look),
                Err(missing) => self.wait_on(deadline, missing).await?,
            }
        }
    }

    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.observers.lock().keys().copied().collect()
    }

    pub(crate) async fn look(&self) -> Look {
        let observers = self.observers.lock().clone();
        Look::at(&observers).await
    }

    /// The process id of a server, unless it is down.
    pub(crate) fn process(&self, node: u64) -> Option<u32> {
        match &self.keeper {
            Keeper::Own(servers) => servers.get(node)?.process(),
            Keeper::Dev(dev) => dev.process(node),
        }
    }

    /// What a server takes of its machine; nothing when it is down.
    pub(crate) async fn taken(&self, node: u64, look: &Look) -> Option<Resources> {
        let process = self.process(node)?;
        let data = match &self.keeper {
            Keeper::Own(servers) => servers.get(node)?.data(),
            Keeper::Dev(dev) => dev.data(node),
        };
        // Its folder is on a disk, which may take its time.
        let taken = spawn_blocking(move || Resources::of(process, &data)).await.ok()??;
        Some(Resources { replicas: look.hosted_by(node), ..taken })
    }

    /// What a server of our own has counted since it was started: by the name of the metric with all its labels, or, all labels
    /// together, by its name alone.
    pub(crate) async fn counter(&self, node: u64, name: &str) -> Option<f64> {
        self.own().ok()?;
        let mut monitor = self.observers.lock().get(&node)?.monitor();
        let activity =
            timeout(METRICS_WITHIN, monitor.get_activity(GetActivityRequest { with_shards: true })).await;
        metrics::counter(&activity.ok()?.ok()?.get_ref().metrics, name)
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
            Keeper::Own(servers) => servers.get(node)?.ended_by_itself(),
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
            let how = format!("exited with {status} when asked to stop; see its log");
            self.fallen_before.lock().push((node, how));
        }
        Ok(false)
    }

    /// Ends the servers of a cluster of our own, when the run is over; those of others go on.
    pub(crate) async fn end_all(&self) {
        if let Keeper::Own(servers) = &self.keeper {
            join_all(servers.all().iter().map(|server| server.end(libc::SIGKILL))).await;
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
                if let Some(server) = servers.get(node) {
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
            // Two overlapping faults can both restart it.
            Keeper::Own(_) if !self.down.lock().contains(&node) && self.process(node).is_some() => {}
            Keeper::Own(servers) => {
                if let Some(server) = servers.get(node) {
                    let process = server.start(&*servers.shape.host, &servers.endpoints())?;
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
                if let Some(server) = servers.get(node) {
                    server.signal(signal);
                }
            }
            Keeper::Dev(dev) => {
                if let Some(process) = dev.process(node) {
                    let _ = evershard_cli::launch::send_signal(process, signal);
                }
            }
        }
    }
}
