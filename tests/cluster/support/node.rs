//! One server process of a test's cluster.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use evershard_cli::launch::{configure_node, send_signal, tie_to_this_thread};
use evershard_proto::v1::NodeStatus;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// What servers have for a lease that are not told otherwise.
const LEASE_MS: u64 = 200;

/// What a node is started with, each time.
#[derive(Debug, Clone)]
pub(crate) struct NodeSettings {
    pub(crate) id: u64,
    pub(crate) grpc_port: u16,
    pub(crate) http_port: u16,
    /// Where others reach it: itself, or its proxy.
    pub(crate) advertised: String,
    pub(crate) peers: String,
    pub(crate) server_args: Vec<String>,
    /// Added to the test's own.
    pub(crate) environment: Vec<(String, String)>,
}

/// A node: dead or alive, it keeps its directory.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) settings: NodeSettings,
    dir: PathBuf,
    child: Option<Child>,
    /// It had replicas before it was started.
    is_back: bool,
    /// When it was first seen with all of them open since.
    open: OnceLock<Instant>,
    is_frozen: AtomicBool,
}

impl Node {
    pub(crate) fn new(settings: NodeSettings, dir: &Path) -> Self {
        let dir = dir.join(format!("node-{}", settings.id));
        std::fs::create_dir_all(&dir).unwrap();
        let (open, is_frozen) = (OnceLock::new(), AtomicBool::new(false));
        Node { settings, dir, child: None, is_back: false, open, is_frozen }
    }

    /// Its own address, past any proxy.
    pub(crate) fn address(&self) -> String {
        format!("http://127.0.0.1:{}", self.settings.grpc_port)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub(crate) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Whether asking it is not in vain.
    pub(crate) fn can_answer(&self) -> bool {
        self.is_running() && !self.is_frozen.load(Ordering::SeqCst)
    }

    /// It has said this of itself.
    pub(super) fn saw(&self, status: &NodeStatus) {
        let are_open = status.replicas.iter().all(|replica| replica.role != "starting");
        if are_open && !status.replicas.is_empty() {
            self.open.get_or_init(Instant::now);
        }
    }

    /// How long it takes no leadership yet: replicas that were started again neither vote nor lead for a lease.
    pub(crate) fn leads_in(&self) -> Duration {
        if !self.is_back {
            return Duration::ZERO;
        }
        let args = &self.settings.server_args;
        let given = args.iter().position(|arg| arg == "--election-max-ms").and_then(|at| args.get(at + 1));
        let lease = Duration::from_millis(given.map_or(LEASE_MS, |given| given.parse().unwrap()));
        self.open.get().map_or(lease, |open| lease.saturating_sub(open.elapsed()))
    }

    pub(crate) fn pid(&self) -> i32 {
        let child = self.child.as_ref().unwrap_or_else(|| panic!("node {} does not run", self.settings.id));
        i32::try_from(child.id()).unwrap()
    }

    /// What it has in memory: its resident set.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.memory_bytes("VmRSS:")
    }

    /// What the system says of its memory: `VmSize:` is all that it has asked for, `VmPeak:` the most of it so far.
    pub(crate) fn memory_bytes(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("of a living process");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
        kib * 1024
    }

    /// Starts it; `failpoints` is what `EVERSHARD_FAILPOINTS` takes.
    pub(crate) fn start(&mut self, failpoints: Option<&str>) {
        assert!(self.child.is_none(), "node {} runs already", self.settings.id);
        self.is_back = self.data().join("replicas").exists();
        (self.open, self.is_frozen) = (OnceLock::new(), AtomicBool::new(false));
        self.child = Some(self.command(failpoints).spawn().unwrap());
    }

    pub(crate) fn command(&self, failpoints: Option<&str>) -> Command {
        let settings = &self.settings;
        let (mut command, ports) = (server(), [settings.grpc_port, settings.http_port]);
        configure_node(&mut command, settings.id, ports, &settings.advertised, &settings.peers, &self.dir)
            .unwrap();
        command
            .args(&settings.server_args)
            // Zeroing segments of the default size would take much of a short test.
            .env("EVERSHARD_LOG_SEGMENT_BYTES", "8MiB")
            .env("EVERSHARD_CHECKPOINT_TARGET", "none")
            .envs(settings.environment.iter().cloned());
        if let Some(failpoints) = failpoints {
            command.env("EVERSHARD_FAILPOINTS", failpoints);
        }
        command
    }

    /// Its log's segments, oldest first.
    pub(crate) fn log_segments(&self) -> Vec<PathBuf> {
        let mut found: Vec<PathBuf> = std::fs::read_dir(self.data().join("log"))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        found.sort();
        found
    }

    /// What its HTTP side answers, head and all; empty when nobody does.
    pub(crate) async fn http(&self, path: &str) -> String {
        let ask = async {
            let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", self.settings.http_port)).await?;
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            std::io::Result::Ok(answer)
        };
        tokio::time::timeout(Duration::from_secs(5), ask)
            .await
            .map(Result::unwrap_or_default)
            .unwrap_or_default()
    }

    /// SIGKILL: nothing is flushed, nobody is told.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// SIGTERM, and waits for the end.
    pub(crate) fn stop(&mut self) -> ExitStatus {
        self.begin_stop();
        self.wait_end()
    }

    /// Sends SIGTERM, and does not wait.
    pub(crate) fn begin_stop(&self) {
        self.signal(libc::SIGTERM);
    }

    /// Waits until it ends by itself.
    pub(crate) fn wait_end(&mut self) -> ExitStatus {
        let deadline = Instant::now() + super::PATIENCE;
        while Instant::now() < deadline {
            if let Some(status) = self.poll_end() {
                return status;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("node {} did not end; its log:\n{}", self.settings.id, self.log_tail());
    }

    /// Its exit status, once, when it has ended by itself.
    pub(crate) fn poll_end(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().unwrap()?;
        self.child = None;
        Some(status)
    }

    /// Whether it has ended by itself; [`Node::poll_end`] still tells how.
    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_some())
    }

    /// SIGKILL while others look at the cluster; [`Node::kill`] must follow before it is started again.
    pub(crate) fn strike(&self) {
        self.signal(libc::SIGKILL);
    }

    /// Freezes it: connections stay open, nothing answers.
    pub(crate) fn freeze(&self) {
        self.signal(libc::SIGSTOP);
        // The signal is asynchronous: until one thread takes it, the others can still serve requests.
        let deadline = Instant::now() + super::PATIENCE;
        while std::fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap().flatten().any(|task| {
            let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
            ["State:\tR", "State:\tS"].iter().any(|state| status.contains(state))
        }) {
            assert!(Instant::now() < deadline, "the server did not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
        self.is_frozen.store(true, Ordering::SeqCst);
    }

    /// Lets it go on.
    pub(crate) fn thaw(&self) {
        self.signal(libc::SIGCONT);
        self.is_frozen.store(false, Ordering::SeqCst);
    }

    fn signal(&self, signal: i32) {
        send_signal(self.pid(), signal).unwrap();
    }

    /// The end of its log, for the message of a failing test.
    pub(crate) fn log_tail(&self) -> String {
        let text = std::fs::read(self.log())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    pub(crate) fn log_contains(&self, text: &str) -> bool {
        std::fs::read(self.log()).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The test is over, whatever became of the process.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// `evershard server`, dying with the test that starts it.
pub(crate) fn server() -> Command {
    let mut command = super::binaries::evershard();
    tie_to_this_thread(command.arg("server").env_remove("EVERSHARD_ENDPOINTS"));
    command
}

/// True when the process ended by SIGKILL, as a failpoint ends it.
pub(crate) fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(libc::SIGKILL)
}
