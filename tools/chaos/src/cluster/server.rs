//! One server process of a cluster of our own.
//!
//! Invariant: a signal is sent only to a process that was not yet reaped, so never to a stranger that got its number.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use evershard_cli::launch::{configure_node, send_signal, tie_to_this_thread};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::ChaosError;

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
    child: Mutex<Option<Child>>,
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
    pub(super) fn start(&self, peers: &str) -> Result<u32, ChaosError> {
        let mut child = self.child.lock();
        let started = self.command(peers)?.spawn().map_err(|source| ChaosError::Program {
            action: "start",
            program: self.program.clone(),
            source,
        })?;
        let process = started.id();
        *child = Some(started);
        Ok(process)
    }

    fn command(&self, peers: &str) -> Result<Command, ChaosError> {
        let Flags { node, grpc_port, http_port, advertise, more } = &self.flags;
        let mut command = Command::new(&self.program);
        configure_node(command.arg("server"), *node, [*grpc_port, *http_port], advertise, peers, &self.dir)
            .map_err(|source| ChaosError::File { action: "open", path: self.dir.join("log"), source })?;
        tie_to_this_thread(command.args(more));
        Ok(command)
    }

    /// Its process id, unless it is down.
    pub(super) fn process(&self) -> Option<u32> {
        let mut child = self.child.lock();
        let running = child.as_mut()?;
        // An error means that nobody knows, so it is taken for running.
        if matches!(running.try_wait(), Ok(Some(_))) { None } else { Some(running.id()) }
    }

    /// How it ended, when nobody ended it.
    pub(super) fn ended_by_itself(&self) -> Option<String> {
        let status = self.child.lock().as_mut()?.try_wait().ok()??;
        Some(format!("ended by itself: {status}; see {}", self.dir.join("log").display()))
    }

    /// Sends a signal to it, if it runs.
    pub(super) fn signal(&self, signal: i32) {
        let mut child = self.child.lock();
        if let Some(running) = child.as_mut()
            && matches!(running.try_wait(), Ok(None))
        {
            let _ = send_signal(running.id(), signal);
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
        let mut ended = self.child.lock().take()?;
        // It was reaped, and the answer kept.
        ended.try_wait().ok().flatten()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = self.child.get_mut() {
            // The run is over, whatever became of the process.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
