//! One server process of a development cluster.
//!
//! Invariant: a signal is sent only to a process that was not yet reaped, so never to a stranger that got its number.

use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::ExitStatus;
use std::time::Duration;

use evershard_cli::launch::{configure_node, send_signal, tie_to_this_thread};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::DevError;
use super::layout::{Layout, Settings};

/// How long a killed process may take to be gone.
const DYING_MAX: Duration = Duration::from_secs(10);
const DYING_POLL: Duration = Duration::from_millis(50);
/// A variable and not a flag, so that the user's own `--stop-wait-seconds` overrides it.
const TARGET_VARIABLE: &str = "EVERSHARD_CHECKPOINT_TARGET";
const STOP_WAIT_VARIABLE: &str = "EVERSHARD_STOP_WAIT_SECONDS";

/// How long the life of a child is tied to ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tie {
    /// It dies with the thread that starts it.
    Parent,
    /// It stays: nobody watches it.
    Detached,
}

/// A node's process has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) node: u64,
    pub(crate) status: ExitStatus,
}

/// A running node: signals can be sent to it until it ended.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    pub(crate) pid: u32,
    signals: mpsc::Sender<i32>,
}

impl NodeProcess {
    /// Starts the node and watches it; `ended` is told when it ends.
    pub(crate) fn start(
        layout: &Layout,
        settings: &Settings,
        node: u64,
        ended: mpsc::Sender<Ended>,
    ) -> Result<Self, DevError> {
        let mut child = spawn(layout, settings, node, Tie::Parent)?;
        let pid = child.id().unwrap_or(0);
        let (signals, mut wanted) = mpsc::channel::<i32>(4);
        tokio::spawn(async move {
            let status = loop {
                tokio::select! {
                    status = child.wait() => break status,
                    Some(signal) = wanted.recv() => { _ = child.id().map(|pid| send_signal(pid, signal)); }
                }
            };
            if let Ok(status) = status {
                let _ = ended.send(Ended { node, status }).await;
            }
        });
        Ok(NodeProcess { pid, signals })
    }

    /// Sends a signal, unless the process has ended.
    pub(crate) async fn signal(&self, signal: i32) {
        // A closed channel says that the process has ended.
        let _ = self.signals.send(signal).await;
    }
}

pub(super) fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Fails, naming the port, when somebody listens where the node would.
fn check_ports(settings: &Settings, node: u64) -> Result<(), DevError> {
    for (port, purpose) in [(settings.grpc_port(node), "gRPC"), (settings.http_port(node), "HTTP")] {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|source| DevError::PortInUse {
            port,
            node,
            purpose,
            source,
        })?;
    }
    Ok(())
}

/// As [`check_ports`], with patience for what is left of a node that ran before and left its pid file: after a `kill -9` its ports
/// are free only when the last of its threads is gone, which takes a while with much memory.
pub(crate) async fn await_ports(layout: &Layout, settings: &Settings, node: u64) -> Result<(), DevError> {
    let deadline = Instant::now() + DYING_MAX;
    loop {
        match check_ports(settings, node) {
            Err(DevError::PortInUse { .. }) if layout.pid(node).exists() && Instant::now() < deadline => {
                sleep(DYING_POLL).await;
            }
            checked => return checked,
        }
    }
}

/// Starts the server process of `node` and writes its pid file.
pub(crate) fn spawn(layout: &Layout, settings: &Settings, node: u64, tie: Tie) -> Result<Child, DevError> {
    check_ports(settings, node)?;
    layout.create_dir(&layout.node(node))?;
    let program = std::env::current_exe().map_err(|source| DevError::Spawn { node, source })?;
    let mut command = std::process::Command::new(program);
    let ports = [settings.grpc_port(node), settings.http_port(node)];
    let peers = settings.addresses().join(",");
    configure_node(command.arg("server"), node, ports, &settings.address(node), &peers, &layout.node(node))
        .map_err(|source| DevError::File { action: "open", path: layout.log(node), source })?;
    command
        .args(["--durability", settings.durability_flag()])
        // This leaves half of the host to the workers, which keep their layers and resident rows there.
        .args(["--nodes-on-host", &(2 * settings.node_count()).to_string()])
        .args(if settings.tls { layout.authority().server_flags("127.0.0.1") } else { Vec::new() })
        .args(settings.server_args_of(node))
        // A Ctrl-C on the terminal is for the parent: it ends the children in order.
        .process_group(0);
    // The parent kills nodes that are slow to stop, and their workers often run in the process that stops it.
    if std::env::var_os(STOP_WAIT_VARIABLE).is_none() {
        command.env(STOP_WAIT_VARIABLE, "0");
    }
    if std::env::var_os(TARGET_VARIABLE).is_none()
        && let Ok(url) = url::Url::from_file_path(layout.dir().join("recovery-points"))
    {
        command.env(TARGET_VARIABLE, url.as_str());
    }
    if tie == Tie::Parent {
        tie_to_this_thread(&mut command);
    }
    let child = Command::from(command).spawn().map_err(|source| DevError::Spawn { node, source })?;
    layout.write(&layout.pid(node), &format!("{}\n", child.id().unwrap_or(0)))?;
    Ok(child)
}
