//! One server process of a cluster of our own.
//!
//! Invariant: a signal is sent only to a process that was not yet reaped, so never to a stranger that got its number.

use std::fs::OpenOptions;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::child_process::tie_to_this_thread;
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

    /// Where it tells what it counts.
    pub(super) fn http(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.flags.http_port).into()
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
        let path = self.dir.join("log");
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let logs = opened.and_then(|log| Ok((log.try_clone()?, log)));
        let (out, err) = logs.map_err(|source| ChaosError::File { action: "open", path, source })?;
        let flags = &self.flags;
        let mut command = Command::new(&self.program);
        command
            .arg("server")
            .args(["--node-id", &flags.node.to_string()])
            .args(["--listen", &self.address().to_string()])
            .args(["--http", &self.http().to_string()])
            .args(["--advertise", &flags.advertise])
            .args(["--peers", peers])
            .arg("--data")
            .arg(self.data())
            .args(&flags.more)
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err);
        tie_to_this_thread(&mut command);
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
            && let Ok(process) = i32::try_from(running.id())
        {
            // SAFETY: kill(2) takes no pointers; the child was not reaped yet, so the number is its own.
            let _ = unsafe { libc::kill(process, signal) };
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
