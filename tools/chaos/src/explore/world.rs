//! Everything that the operations of one history share. They all run on one thread.
//!
//! Locks keep apart only what the model of the default namespace cannot judge together: writers of one table, and changes of
//! its catalog. They are taken in this order: [`TOPOLOGY`], a job, [`World::catalog`], a table's name. [`POWER`] is innermost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use evershard::{CachedRows, Client, ClientOptions, Table, Tensor};
use evershard_proto::namespace::DEFAULT;
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock};
use tokio_util::sync::CancellationToken;

use super::ctl::{self, Reply};
use super::finding::Outcome;
use super::history::Setup;
use super::model::{Contents, Model, Seen, Time, Window};
use super::order::RowChecks;
use super::tenant::{Tenant, Tenants};
use super::watch::Watch;
use crate::cluster::{Cluster, Look, Shape};
use crate::error::ChaosError;
use crate::fault::Fault;
use crate::host::Host;

/// Held while the set of nodes or the replica count changes, and while a disk is lost.
pub(super) const TOPOLOGY: &str = "/topology";
/// Held while a server is stopped or started.
pub(super) const POWER: &str = "/power";
pub(super) const EVICTION_INTERVAL: Duration = Duration::from_millis(300);
/// Connections and caches can show a fault for this long after it ended.
const AFTERMATH: Duration = Duration::from_secs(5);

/// The options that apply to every history.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) host: Arc<dyn Host>,
    /// `evershardctl` is next to it.
    pub(super) server: PathBuf,
    pub(super) server_args: Vec<String>,
    pub(super) heal_within: Duration,
}

/// Follows the faults of `evershard-chaos run`, each of which ends at its own time.
pub(crate) trait Witness: Debug {
    /// Returns a number for [`Witness::ended`].
    fn hit(&self, fault: Fault, nodes: &[u64], look: &Look) -> usize;
    /// `counts` if it did what it was meant to.
    fn ended(&self, number: usize, counts: bool);
    /// Ends the faults early.
    fn interruption(&self) -> &CancellationToken;
}

#[derive(Debug, Clone)]
pub(super) enum Handle {
    Sparse(Table),
    Dense(Tensor),
}

impl Handle {
    pub(super) fn number(&self) -> u32 {
        match self {
            Handle::Sparse(table) => table.number(),
            Handle::Dense(tensor) => tensor.number(),
        }
    }
}

/// A checkpoint whose export matched the model.
#[derive(Debug)]
pub(super) struct Saved {
    pub(super) name: String,
    pub(super) tables: BTreeMap<String, (Seen, Contents)>,
    pub(super) window: Window,
    pub(super) era: u64,
    pub(super) is_replayable: bool,
    pub(super) is_replay: bool,
    /// Jobs that a replay reported as not exact.
    pub(super) inexact: Vec<String>,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) settings: Settings,
    pub(super) cluster: Arc<Cluster>,
    pub(super) witness: Option<Arc<dyn Witness>>,
    pub(super) dir: PathBuf,
    /// Of checkpoints and the archive.
    pub(super) url: String,
    pub(super) model: RefCell<Model>,
    pub(super) handles: RefCell<BTreeMap<String, Handle>>,
    /// By table number.
    pub(super) cached_rows: RefCell<BTreeMap<u32, CachedRows>>,
    pub(super) checkpoints: RefCell<Vec<Rc<Saved>>>,
    pub(super) tenants: RefCell<Tenants>,
    pub(super) watch: RefCell<Watch>,
    /// Counts full restores, unsafe recoveries, rollbacks of all disks and redeployments.
    pub(super) era: Cell<u64>,
    /// When the cluster was first replaced with an empty one.
    pub(super) redeployed: Cell<Option<Time>>,
    /// How many operations need the whole cluster's schedule. `None` until it is first set.
    pub(super) schedule_users: Cell<Option<u32>>,
    /// A full restore holds it exclusively. Whatever adds, removes or saves tables and jobs shares it; reads and writes do not.
    pub(super) catalog: RwLock<()>,
    /// Cancelled when the majority is lost, which ends the clients. Replaced when the recovery is over.
    pub(super) majority: RefCell<CancellationToken>,
    /// Calls that may open a session.
    pub(super) connections: Cell<u64>,
    /// Tables compared with the model.
    pub(super) comparisons: Cell<u64>,
    pub(super) row_checks: RefCell<RowChecks>,
    client: RefCell<Client>,
    locks: RefCell<BTreeMap<String, Arc<Mutex<()>>>>,
    names: Cell<u64>,
    started: (Instant, SystemTime),
    log: File,
}

impl World {
    /// Starts a cluster in `dir`, which must be an absolute path.
    pub(super) async fn start(setup: &Setup, settings: &Settings, dir: &Path) -> Result<Self, ChaosError> {
        let mut server_args = setup.server_args.clone();
        server_args.push(format!("--replace-after-seconds={}", setup.replace_after_seconds));
        server_args.push(format!("--eviction-interval-ms={}", EVICTION_INTERVAL.as_millis()));
        server_args.push(format!("--checkpoint-target=file://{}/recovery-points", dir.display()));
        if setup.archive {
            server_args.push(format!("--archive={}", url_in(dir)));
        }
        let is_same_flag = |own: &str, given: &str| own.split('=').next() == given.split('=').next();
        server_args.retain(|own| !settings.server_args.iter().any(|given| is_same_flag(own, given)));
        server_args.extend(settings.server_args.iter().cloned());
        let Setup { nodes, shards, replicas, cluster_version, .. } = *setup;
        let (host, program) = (Arc::clone(&settings.host), settings.server.clone());
        let shape =
            Shape { host, program, nodes, shards, replicas, server_args, tls: false, cluster_version };
        let cluster = Cluster::start(&shape, dir).await?;
        cluster.await_leaders().await?;
        Self::over(Arc::new(cluster), setup, settings, dir, None).await
    }

    /// Uses a cluster that runs, and writes its own files to `dir`.
    pub(super) async fn over(
        cluster: Arc<Cluster>,
        setup: &Setup,
        settings: &Settings,
        dir: &Path,
        witness: Option<Arc<dyn Witness>>,
    ) -> Result<Self, ChaosError> {
        let path = dir.join("events.log");
        let log =
            File::create(&path).map_err(|source| ChaosError::File { action: "create", path, source })?;
        let client = connect(&cluster, settings, DEFAULT).await?;
        let world = World {
            setup: setup.clone(),
            settings: settings.clone(),
            cluster,
            dir: dir.to_path_buf(),
            url: url_in(dir),
            witness,
            model: RefCell::default(),
            handles: RefCell::default(),
            cached_rows: RefCell::default(),
            checkpoints: RefCell::default(),
            tenants: RefCell::default(),
            watch: RefCell::default(),
            era: Cell::default(),
            redeployed: Cell::default(),
            schedule_users: Cell::default(),
            catalog: RwLock::default(),
            majority: RefCell::default(),
            connections: Cell::default(),
            comparisons: Cell::default(),
            row_checks: RefCell::default(),
            client: RefCell::new(client),
            locks: RefCell::default(),
            names: Cell::default(),
            started: (Instant::now(), SystemTime::now()),
            log,
        };
        world.look().await;
        world.watch.borrow_mut().last_disturbance = Time::ZERO;
        Ok(world)
    }

    pub(super) fn now(&self) -> Time {
        self.started.0.elapsed()
    }

    pub(super) fn since(&self, from: Time) -> Window {
        Window { from, to: self.now() }
    }

    pub(super) fn unix_millis(&self, time: Time) -> u128 {
        (self.started.1 + time).duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()
    }

    /// Appends to `events.log`, with the time of day in UTC as in the servers' logs.
    pub(super) fn log(&self, what: impl Display) {
        let (now, millis) = (self.now().as_secs_f64(), self.unix_millis(self.now()));
        let (hour, minute, second) = (millis / 3_600_000 % 24, millis / 60_000 % 60, millis / 1000 % 60);
        // The log only helps people: a history does not fail for it.
        let _ =
            writeln!(&self.log, "{hour:02}:{minute:02}:{second:02}.{:03} {now:>7.2} {what}", millis % 1000);
    }

    pub(super) fn client(&self) -> Client {
        self.client.borrow().clone()
    }

    pub(super) async fn connect(&self) -> Outcome<Client> {
        self.connect_to(DEFAULT).await
    }

    pub(super) async fn connect_to(&self, namespace: &str) -> Outcome<Client> {
        self.connections.update(|count| count + 1);
        Ok(connect(&self.cluster, &self.settings, namespace).await?)
    }

    /// Replaces the shared client, whose session has ended.
    pub(super) async fn reconnect(&self) -> Outcome {
        self.client.replace(self.connect().await?);
        Ok(())
    }

    pub(super) async fn ctl(&self, words: &[&str]) -> Outcome<Reply> {
        let mut command = Command::new(self.settings.server.with_file_name("evershardctl"));
        // The user's contexts and credentials are for other clusters.
        command.env_clear().args(["--endpoints", &self.cluster.endpoints()]).args(words);
        ctl::run(&*self.settings.host, &mut command, &self.dir).await
    }

    pub(super) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = Arc::clone(self.locks.borrow_mut().entry(name.to_owned()).or_default());
        lock.lock_owned().await
    }

    pub(super) fn unique_name(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.names.replace(self.names.get() + 1))
    }

    pub(super) fn handle(&self, table: &str) -> Option<Handle> {
        self.handles.borrow().get(table).cloned()
    }

    pub(super) fn tenant(&self, pick: u32) -> Rc<Tenant> {
        self.tenants.borrow_mut().get(pick)
    }

    /// The pause after the `round`-th call of a load. In a compact history, a long load slows down.
    pub(super) fn pause(&self, usual: Duration, round: u64) -> Duration {
        if self.setup.is_compact { usual * (1 + round.min(100) as u32 / 2) } else { usual }
    }

    /// Whether a fault or an election may have affected what began at `from`.
    pub(super) async fn was_disturbed(&self, from: Time) -> bool {
        self.look().await;
        let last = self.watch.borrow().last_disturbance;
        !last.is_zero() && last + AFTERMATH > from
    }

    pub(super) fn note_topology_change(&self) {
        self.watch.borrow_mut().last_topology_change = self.now();
    }

    /// Polls the servers.
    pub(super) async fn look(&self) -> Look {
        let (asked, look) = (self.now(), self.cluster.look().await);
        self.model.borrow_mut().ranges.extend(look.shards().iter().map(|of| (of.range_start, of.range_end)));
        self.watch.borrow_mut().record(look.clone(), self.cluster.nodes().len(), asked, self.now());
        look
    }
}

fn url_in(dir: &Path) -> String {
    format!("file://{}/checkpoints", dir.display())
}

pub(super) async fn connect(
    cluster: &Cluster,
    settings: &Settings,
    namespace: &str,
) -> Result<Client, evershard::Error> {
    // The executor's deadline comes first, so a call never ends with an unknown outcome.
    let options = ClientOptions { deadline: 10 * settings.heal_within, ..ClientOptions::default() };
    Client::connect_in(&cluster.endpoints(), namespace, options, cluster.credentials()).await
}
