//! Everything that the operations of one history share. They all run on one thread.
//!
//! Locks keep apart only what the model cannot judge together. They are taken in this order: [`TOPOLOGY`], a job,
//! [`World::data`], a table. [`POWER`] is innermost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use evershard::{CachedRows, Client, ClientOptions, Table, Tensor};
use evershard_proto::namespace::DEFAULT;
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::ctl::{self, Reply};
use super::finding::Outcome;
use super::history::Setup;
use super::model::{Contents, Model, Seen, Time, Window};
use super::operations::namespaces::Namespaces;
use super::watch::Watch;
use crate::cluster::{Cluster, Look, Shape};
use crate::error::ChaosError;
use crate::host::Host;

/// Held while the set of nodes or the replica count changes, and while a disk is lost.
pub(super) const TOPOLOGY: &str = "/topology";
/// Held while a server is stopped or started.
pub(super) const POWER: &str = "/power";
pub(super) const EVICTION_INTERVAL: Duration = Duration::from_millis(300);
const LOG_EVERY: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// The options that apply to every history.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) host: Arc<dyn Host>,
    /// `evershardctl` is next to it.
    pub(super) server: PathBuf,
    pub(super) server_args: Vec<String>,
    pub(super) heal_within: Duration,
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
    /// Jobs that a replay reported as not exact.
    pub(super) inexact: Vec<String>,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) settings: Settings,
    pub(super) cluster: Cluster,
    pub(super) dir: PathBuf,
    /// Of checkpoints and the archive.
    pub(super) url: String,
    pub(super) model: RefCell<Model>,
    pub(super) handles: RefCell<BTreeMap<String, Handle>>,
    /// By table number.
    pub(super) cached_rows: RefCell<BTreeMap<u32, CachedRows>>,
    pub(super) checkpoints: RefCell<Vec<Rc<Saved>>>,
    /// Locked like a table.
    pub(super) namespaces: Mutex<Namespaces>,
    pub(super) watch: RefCell<Watch>,
    /// Counts full restores and unsafe recoveries.
    pub(super) era: Cell<u64>,
    /// Those two hold it exclusively, and other users of tables share it.
    pub(super) data: RwLock<()>,
    /// Tables compared with the model.
    pub(super) comparisons: Cell<u64>,
    client: RefCell<Client>,
    locks: RefCell<BTreeMap<String, Arc<Mutex<()>>>>,
    names: Cell<u64>,
    started: (Instant, SystemTime),
    log: File,
}

impl World {
    /// Starts a cluster in `dir`, which must be an absolute path.
    pub(super) async fn start(setup: &Setup, settings: &Settings, dir: &Path) -> Result<Self, ChaosError> {
        let failed = |source| ChaosError::File { action: "create", path: dir.to_path_buf(), source };
        std::fs::create_dir_all(dir.join("checkpoints")).map_err(failed)?;
        let log = File::create(dir.join("events.log")).map_err(failed)?;
        let url = format!("file://{}/checkpoints", dir.display());
        let mut server_args = setup.server_args.clone();
        server_args.push(format!("--replace-after-seconds={}", setup.replace_after_seconds));
        server_args.push(format!("--eviction-interval-ms={}", EVICTION_INTERVAL.as_millis()));
        if setup.archive {
            server_args.push(format!("--archive={url}"));
        }
        let is_same_flag = |own: &str, given: &str| own.split('=').next() == given.split('=').next();
        server_args.retain(|own| !settings.server_args.iter().any(|given| is_same_flag(own, given)));
        server_args.extend(settings.server_args.iter().cloned());
        let Setup { nodes, shards, replicas, .. } = *setup;
        let (host, program) = (Arc::clone(&settings.host), settings.server.clone());
        let shape = Shape { host, program, nodes, shards, replicas, server_args, tls: false };
        let cluster = Cluster::start(&shape, dir).await?;
        cluster.await_leaders().await?;
        let client = connect(&cluster, settings, DEFAULT).await?;
        let world = World {
            setup: setup.clone(),
            settings: settings.clone(),
            cluster,
            dir: dir.to_path_buf(),
            url,
            model: RefCell::default(),
            handles: RefCell::default(),
            cached_rows: RefCell::default(),
            checkpoints: RefCell::default(),
            namespaces: Mutex::default(),
            watch: RefCell::default(),
            era: Cell::default(),
            data: RwLock::default(),
            comparisons: Cell::default(),
            client: RefCell::new(client),
            locks: RefCell::default(),
            names: Cell::default(),
            started: (Instant::now(), SystemTime::now()),
            log,
        };
        world.look().await;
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
        Ok(connect(&self.cluster, &self.settings, namespace).await?)
    }

    /// Replaces the shared client, whose session has ended.
    pub(super) async fn reconnect(&self) -> Outcome {
        self.client.replace(self.connect().await?);
        Ok(())
    }

    pub(super) async fn ctl(&self, words: &[&str]) -> Outcome<Reply> {
        let program = self.settings.server.with_file_name("evershardctl");
        ctl::run(&*self.settings.host, &program, &self.dir, &self.cluster.endpoints(), words).await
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

    pub(super) fn note_structural_change(&self) {
        self.watch.borrow_mut().last_structural_change = self.now();
    }

    /// Polls the servers.
    pub(super) async fn look(&self) -> Look {
        let (asked, look) = (self.now(), self.cluster.look().await);
        self.model.borrow_mut().ranges.extend(look.shards().iter().map(|of| (of.range_start, of.range_end)));
        self.watch.borrow_mut().record(look.clone(), self.cluster.nodes().len(), asked, self.now());
        look
    }
}

async fn connect(
    cluster: &Cluster,
    settings: &Settings,
    namespace: &str,
) -> Result<Client, evershard::Error> {
    // The executor's deadline comes first, so a call never ends with an unknown outcome.
    let options = ClientOptions { deadline: 10 * settings.heal_within, ..ClientOptions::default() };
    Client::connect_in(&cluster.endpoints(), namespace, options, cluster.credentials()).await
}

/// The link between a running operation and the executor, which also enforces the deadline of every wait.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    pub(super) world: &'a World,
    /// Later steps are meant to overlap this one.
    pub(super) is_background: bool,
    /// Set when the operation has begun to take effect. The next step can start then.
    pub(super) began: Cell<Option<Time>>,
    /// Tells a fault or a repeating operation to end.
    pub(super) release: CancellationToken,
    /// It repeats until it is released, and blocks nothing by design.
    pub(super) is_load: Cell<bool>,
    pub(super) last_progress: Cell<Time>,
    most_voters: Cell<usize>,
    pub(super) waiting_for: RefCell<String>,
    next_log: Cell<Time>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(world: &'a World, is_background: bool) -> Self {
        Turn {
            world,
            is_background,
            began: Cell::default(),
            release: CancellationToken::new(),
            is_load: Cell::default(),
            last_progress: Cell::new(world.now()),
            most_voters: Cell::new(0),
            waiting_for: RefCell::default(),
            next_log: Cell::default(),
        }
    }

    pub(super) fn begin(&self) {
        self.began.set(self.began.get().or(Some(self.world.now())));
    }

    /// Restarts the deadline, for an operation that consists of many calls.
    pub(super) fn progress(&self) {
        self.last_progress.set(self.world.now());
    }

    /// Looks at a cluster that is refilling its replicas. A new maximum of voters counts as progress, because all the
    /// throttled snapshots together can take longer than the deadline.
    pub(super) async fn look_while_refilling(&self) -> Look {
        let look = self.world.look().await;
        let voters = look.voters().len();
        if voters > self.most_voters.get() {
            self.most_voters.set(voters);
            self.progress();
        }
        look
    }

    /// Whether a repeating operation should go on.
    pub(super) fn repeats(&self) -> bool {
        self.is_background && !self.release.is_cancelled()
    }

    /// Pauses before the next attempt, and records why for the report.
    pub(super) async fn wait_for(&self, what: impl Display) {
        let what = what.to_string();
        if self.waiting_for.replace(what.clone()) != what && self.world.now() >= self.next_log.get() {
            self.next_log.set(self.world.now() + LOG_EVERY);
            self.world.log(format_args!("    waiting for {what}"));
        }
        sleep(POLL).await;
    }

    /// Repeats `attempt` until it succeeds.
    pub(super) async fn until<T>(&self, attempt: impl AsyncFn() -> Result<T, String>) -> T {
        loop {
            match attempt().await {
                Ok(value) => {
                    self.waiting_for.take();
                    return value;
                }
                Err(missing) => self.wait_for(missing).await,
            }
        }
    }
}
