//! Commands to one node of a development cluster: through the living parent, so that it stays the parent; without one,
//! directly.
//!
//! The parent listens on the unix socket `D/control`: one line a request (`start 2`, `stop 2`, `kill 2`, `add [ZONE]`),
//! one line back (`ok ...` or `error ...`). The socket is reached through `/proc/self/fd`, because a socket's path
//! may have at most 107 bytes and a directory's name may not care.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

use super::layout::{Layout, Settings};
use super::node_process::{self, Tie};
use super::{DevError, cli, say};

const LINE_BYTES_MAX: u64 = 256;
const REPLY_MAX: Duration = Duration::from_secs(30);
const END_MAX: Duration = Duration::from_secs(20);

/// How to end a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// SIGTERM: it hands its leaderships over.
    Stop,
    /// SIGKILL.
    Kill,
}

impl Signal {
    pub(crate) fn number(self) -> i32 {
        match self {
            Signal::Stop => libc::SIGTERM,
            Signal::Kill => libc::SIGKILL,
        }
    }

    fn word(self) -> &'static str {
        match self {
            Signal::Stop => "stop",
            Signal::Kill => "kill",
        }
    }
}

/// What the parent is asked to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Order {
    Start(u64),
    Signal(u64, Signal),
    /// Start a new node in this zone. The answer is its id.
    Add(Option<String>),
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Order::Start(node) => write!(f, "start {node}"),
            Order::Signal(node, signal) => write!(f, "{} {node}", signal.word()),
            Order::Add(None) => f.write_str("add"),
            Order::Add(Some(zone)) => write!(f, "add {zone}"),
        }
    }
}

/// An order and where its answer goes.
pub(crate) type Request = (Order, oneshot::Sender<Result<String, String>>);

/// Listens for orders until the process ends.
pub(crate) fn listen(layout: &Layout, orders: mpsc::Sender<Request>) -> Result<(), DevError> {
    let error = |source| DevError::File { action: "listen on", path: layout.control(), source };
    // The lock is ours, so a socket left here is a dead parent's.
    match std::fs::remove_file(layout.control()) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => return Err(error(source)),
        _ => {}
    }
    let directory = File::open(layout.dir()).map_err(error)?;
    let listener = UnixListener::bind(short_path(&directory)).map_err(error)?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, orders.clone()));
        }
    });
    Ok(())
}

/// The path of the socket in an open directory, short whatever the directory's name.
fn short_path(directory: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/control", directory.as_raw_fd()))
}

async fn serve(stream: UnixStream, orders: mpsc::Sender<Request>) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut line = String::new();
    BufReader::new(tokio::io::AsyncReadExt::take(reader, LINE_BYTES_MAX)).read_line(&mut line).await?;
    let answer = match parse(line.trim()) {
        None => Err(format!("unknown control command: {:?}", line.trim())),
        Some(order) => {
            let (answer, answered) = oneshot::channel();
            let sent = orders.send((order, answer)).await.is_ok();
            if sent { answered.await.unwrap_or_else(|_| ending()) } else { ending() }
        }
    };
    let reply = match answer {
        Ok(text) => format!("ok {text}\n"),
        Err(text) => format!("error {text}\n"),
    };
    writer.write_all(reply.as_bytes()).await
}

fn ending() -> Result<String, String> {
    Err("the cluster is shutting down".to_owned())
}

fn parse(line: &str) -> Option<Order> {
    match line.split_once(' ') {
        None if line == "add" => Some(Order::Add(None)),
        Some(("add", zone)) => Some(Order::Add(Some(cli::zone(zone).ok()?))),
        Some(("start", id)) => Some(Order::Start(id.parse().ok()?)),
        Some(("stop", id)) => Some(Order::Signal(id.parse().ok()?, Signal::Stop)),
        Some(("kill", id)) => Some(Order::Signal(id.parse().ok()?, Signal::Kill)),
        _ => None,
    }
}

/// What the parent says: that it is done, or why not. `None` when it has not said it to the end.
fn parse_answer(line: &str) -> Option<Result<&str, &str>> {
    match line.trim().split_once(' ')? {
        ("ok", text) => Some(Ok(text)),
        ("error", text) => Some(Err(text)),
        _ => None,
    }
}

/// Asks the living parent; `None` when there is none.
pub(super) async fn ask_parent(layout: &Layout, order: &str) -> Result<Option<String>, DevError> {
    let error =
        |source| DevError::File { action: "contact `evershard dev` through", path: layout.control(), source };
    let Ok(directory) = File::open(layout.dir()) else {
        return Err(DevError::NoCluster { dir: layout.dir().to_path_buf() });
    };
    let stream = match UnixStream::connect(short_path(&directory)).await {
        Ok(stream) => stream,
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(source) => return Err(error(source)),
    };
    let (reader, mut writer) = stream.into_split();
    writer.write_all(format!("{order}\n").as_bytes()).await.map_err(error)?;
    let mut line = String::new();
    tokio::time::timeout(REPLY_MAX, BufReader::new(reader).read_line(&mut line))
        .await
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in 30 s")))
        .map_err(error)?;
    match parse_answer(&line) {
        Some(Ok(text)) => Ok(Some(text.to_owned())),
        Some(Err(text)) => Err(DevError::Refused { message: text.to_owned() }),
        None => Err(error(io::Error::new(io::ErrorKind::UnexpectedEof, "`evershard dev` exited"))),
    }
}

/// `evershard dev --dir D start-node <id>`.
pub(crate) async fn start_node(layout: &Layout, node: u64) -> Result<(), DevError> {
    let settings = Settings::existing(layout)?;
    settings.check_node(node)?;
    if let Some(text) = ask_parent(layout, &Order::Start(node).to_string()).await? {
        say(text);
        return Ok(());
    }
    if let Some(pid) = living_pid(layout, node) {
        return Err(DevError::NodeState { node, state: format!("runs already (pid {pid})") });
    }
    node_process::await_ports(layout, &settings, node).await?;
    let child = node_process::spawn(layout, &settings, node, Tie::Detached)?;
    say(format_args!("node {node} started without a parent (pid {})", child.id().unwrap_or(0)));
    Ok(())
}

/// `evershard dev --dir D stop-node <id>` and `kill-node <id>`.
pub(crate) async fn signal_node(layout: &Layout, node: u64, signal: Signal) -> Result<(), DevError> {
    let settings = Settings::existing(layout)?;
    settings.check_node(node)?;
    if let Some(text) = ask_parent(layout, &Order::Signal(node, signal).to_string()).await? {
        say(text);
        return wait_until(node, || !layout.pid(node).exists()).await;
    }
    let Some(pid) = living_pid(layout, node) else {
        return Err(DevError::NodeState { node, state: "does not run".to_owned() });
    };
    evershard_cli::launch::send_signal(pid, signal.number())
        .map_err(|error| DevError::NodeState { node, state: format!("cannot be signalled: {error}") })?;
    say(format_args!("node {node} told to end (pid {pid})"));
    wait_until(node, || living_pid(layout, node).is_none()).await
}

async fn wait_until(node: u64, gone: impl Fn() -> bool) -> Result<(), DevError> {
    let deadline = tokio::time::Instant::now() + END_MAX;
    while !gone() {
        if tokio::time::Instant::now() >= deadline {
            let state = format!("did not end within {} s", END_MAX.as_secs());
            return Err(DevError::NodeState { node, state });
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// The pid of a node, when that process is the server of this directory.
pub(super) fn living_pid(layout: &Layout, node: u64) -> Option<i32> {
    let pid: i32 = std::fs::read_to_string(layout.pid(node)).ok()?.trim().parse().ok()?;
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let data = layout.data(node);
    let is_ours = command.split(|byte| *byte == 0).any(|word| word == data.as_os_str().as_encoded_bytes());
    is_ours.then_some(pid)
}

#[cfg(test)]
mod tests {
    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    fn order() -> impl Strategy<Value = Order> {
        (0..4_u8, any::<u64>(), prop::option::of("[a-z0-9-]{1,64}")).prop_map(|(kind, node, zone)| match kind
        {
            0 => Order::Start(node),
            1 => Order::Signal(node, Signal::Stop),
            2 => Order::Signal(node, Signal::Kill),
            _ => Order::Add(zone),
        })
    }

    fn answer() -> impl Strategy<Value = Vec<u8>> {
        prop::sample::select(vec!["ok node 2 started (pid 7)\n", "error node 2 runs already\n"])
            .prop_map(|text| text.as_bytes().to_vec())
    }

    proptest! {
        #[test]
        fn every_order_is_understood_as_it_is_sent(order in order()) {
            prop_assert_eq!(parse(&order.to_string()), Some(order));
        }

        /// What is taken for an order is one: said again as we say it, it is the same.
        #[test]
        fn fuzz_dev_orders(bytes in bytes_or_damaged(order().prop_map(|order| format!("{order}\n").into_bytes()))) {
            let text = String::from_utf8_lossy(&bytes);
            if let Some(order) = frugal(text.len(), || parse(text.trim())) {
                prop_assert_eq!(parse(&order.to_string()), Some(order));
            }
        }

        #[test]
        fn fuzz_dev_answers(bytes in bytes_or_damaged(answer())) {
            let text = String::from_utf8_lossy(&bytes);
            if let Some(said) = frugal(text.len(), || parse_answer(&text)) {
                let word = if said.is_ok() { "ok " } else { "error " };
                prop_assert!(text.trim().starts_with(word), "{text:?}");
            }
        }
    }

    #[test]
    fn orders_are_one_word_and_a_node() {
        assert_eq!(parse("start 2"), Some(Order::Start(2)));
        assert_eq!(parse("kill 18446744073709551615"), Some(Order::Signal(u64::MAX, Signal::Kill)));
        for line in ["", "start", "start x", "start -1", "burn 2", "stop 1 2", "add two words"] {
            assert_eq!(parse(line), None, "{line}");
        }
    }

    #[tokio::test]
    async fn an_order_reaches_the_parent_from_a_directory_with_a_long_name() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        let layout = Layout::new(&deep).unwrap();
        assert_eq!(ask_parent(&layout, "start 1").await.unwrap(), None);

        let (orders, mut received) = mpsc::channel::<Request>(1);
        listen(&layout, orders).unwrap();
        tokio::spawn(async move {
            while let Some((order, answer)) = received.recv().await {
                let _ =
                    answer.send(if order == Order::Start(1) { Ok("done".into()) } else { Err("no".into()) });
            }
        });
        assert_eq!(ask_parent(&layout, "start 1").await.unwrap().as_deref(), Some("done"));
        let refused = ask_parent(&layout, "kill 1").await.unwrap_err();
        assert_eq!(refused.to_string(), "no");
        let nonsense = ask_parent(&layout, "burn 1").await.unwrap_err();
        assert!(nonsense.to_string().contains("unknown control command"));
    }
}
