//! One server process of a cluster of our own.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use evershard_cli::launch::configure_node;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::ChaosError;
use crate::host::{Host, Process};

/// A server that was asked to end has so long before it is killed.
const GRACE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);

/// What a server is started with, each time.
#[derive(Debug)]
pub(super) struct Flags {
    pub(super) node: u64,
    pub(super) grpc_port: u16,
    pub(super) http_port: u16,
    /// Its door.
    pub(super) advertise: String,
    pub(super) more: Vec<String>,
}

/// Dead or alive, it keeps its directory.
#[derive(Debug)]
pub(super) struct Server {
    program: PathBuf,
    flags: Flags,
    dir: PathBuf,
    child: Mutex<Option<Box<dyn Process>>>,
}

impl Server {
    pub(super) fn new(program: &Path, flags: Flags, cluster: &Path) -> Result<Self, ChaosError> {
        let dir = cluster.join(format!("node-{}", flags.node));
        std::fs::create_dir_all(&dir).map_err(|source| ChaosError::File {
            action: "create",
            path: dir.clone(),
            source,
        })?;
        Ok(Server { program: program.to_path_buf(), flags, dir, child: Mutex::new(None) })
    }

    /// Where it listens itself, behind its door.
    pub(super) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.flags.grpc_port).into()
    }

    /// The URL of its proxy.
    pub(super) fn advertised(&self) -> &str {
        &self.flags.advertise
    }

    pub(super) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Starts it and answers its process id. Must be called where the runtime is blocked on (`main`): the kernel ends it with the
    /// thread that started it.
    pub(super) fn start(&self, host: &dyn Host, peers: &str) -> Result<u32, ChaosError> {
        let Flags { node, grpc_port, http_port, advertise, more } = &self.flags;
        let (mut command, log) = (Command::new(&self.program), self.dir.join("log"));
        let output = configure_node(
            command.arg("server"),
            *node,
            [*grpc_port, *http_port],
            advertise,
            peers,
            &self.dir,
        )
        .and_then(|()| File::options().append(true).open(&log))
        .and_then(|file| Ok([file.try_clone()?, file]))
        .map_err(|source| ChaosError::File { action: "open", path: log, source })?;
        let started = host.spawn(command.args(more), output).map_err(|source| ChaosError::Program {
            action: "start",
            program: self.program.clone(),
            source,
        })?;
        Ok(self.child.lock().insert(started).id())
    }

    /// Its process id, unless it is down.
    pub(super) fn process(&self) -> Option<u32> {
        let mut child = self.child.lock();
        let child = child.as_mut()?;
        child.ended().is_none().then(|| child.id())
    }

    /// How it ended, when nobody ended it.
    pub(super) fn ended_by_itself(&self) -> Option<String> {
        let status = self.child.lock().as_mut()?.ended()?;
        Some(format!("ended by itself: {status}; see {}", self.dir.join("log").display()))
    }

    /// Sends a signal to it, if it runs.
    pub(super) fn signal(&self, signal: i32) {
        if let Some(child) = self.child.lock().as_mut() {
            child.signal(signal);
        }
    }

    /// Ends it with a signal, and waits until it is gone. Answers how it ended; nothing when it was down.
    pub(super) async fn end(&self, signal: i32) -> Option<ExitStatus> {
        self.signal(signal);
        let patience_ends = Instant::now() + GRACE;
        while self.process().is_some() {
            if Instant::now() >= patience_ends {
                self.signal(libc::SIGKILL);
            }
            sleep(POLL).await;
        }
        self.child.lock().take()?.ended()
    }
}
