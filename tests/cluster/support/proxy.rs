//! A TCP proxy before one node: passes, delays, swallows replies, cuts.

use std::sync::Arc;
use std::time::Duration;

use evershard_chaos::proxy::{Conditions, Flow, Network, Party, Way};
use tokio::net::TcpListener;

/// The proxy knows no server's process, so every caller counts as a client.
const REQUESTS: Way = (Party::Clients, Party::Node(0));
const REPLIES: Way = (Party::Node(0), Party::Clients);

/// What happens to the bytes. Changes reach living connections at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Both ways, at once.
    Pass,
    /// Both ways, this much later, and at most 64 KiB in that time.
    Delay(Duration),
    /// Requests reach the node, its replies reach nobody. A connection that lost bytes ends when the mode changes.
    SwallowReplies,
    /// Living connections end, new ones are refused.
    Cut,
}

/// Listens on a port of its own for one node.
#[derive(Debug)]
pub(crate) struct Proxy(Arc<Network>);

impl Proxy {
    pub(crate) async fn start(port: u16, node_port: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let network = Arc::<Network>::default();
        network.open_door(0, listener, ([127, 0, 0, 1], node_port).into());
        Proxy(network)
    }

    pub(crate) fn set(&self, mode: Mode) {
        let pass = Conditions::default();
        let [requests, replies] = match mode {
            Mode::Pass => [pass; 2],
            Mode::Delay(delay) => {
                [Conditions { delay, bytes_per_second: (65536.0 / delay.as_secs_f64()) as u32, ..pass }; 2]
            }
            Mode::SwallowReplies => [pass, Conditions::flow(Flow::Lose)],
            Mode::Cut => [Conditions::flow(Flow::Reset); 2],
        };
        self.0.set(&[REQUESTS], requests);
        self.0.set(&[REPLIES], replies);
    }

    /// Grows with each piece of a reply that is swallowed.
    pub(crate) fn swallowed(&self) -> u64 {
        self.0.met(&[REPLIES])
    }
}
