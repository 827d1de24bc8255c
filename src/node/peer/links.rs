//! The results of this node's probes, what its peers report of theirs, and the tunnels that it carries.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_proto::v1::peer_link::State;
use evershard_proto::v1::{PeerLink, RelayedClient};
use parking_lot::Mutex;

use super::link_map::LinkMap;
use super::loss::{Loss, Segments};

const PROBE_WITHIN_MIN: Duration = Duration::from_millis(700);
const TUNNELS_MAX: usize = 2048;

/// What a peer says of its own links.
#[derive(Debug)]
pub struct PeerReport {
    pub unreached: Vec<u64>,
    pub lossy: Vec<u64>,
}

#[derive(Debug, Default)]
struct Link {
    /// The last full-size probe failed.
    fails: bool,
    /// The outcome of the last rounds, and how many in a row had it.
    outcome: (State, u32),
    loss: Loss,
    /// The peer's last report, and when it came.
    report: Option<(Instant, PeerReport)>,
}

#[derive(new)]
pub struct Links {
    config: Arc<ServerConfig>,
    #[new(default)]
    peers: Mutex<BTreeMap<u64, Link>>,
    /// By client and destination, once for each open tunnel.
    #[new(default)]
    tunnels: Mutex<Vec<(IpAddr, u64)>>,
}

/// Lists a tunnel until it is dropped.
pub struct OpenTunnel(Arc<Links>, (IpAddr, u64));

impl Drop for OpenTunnel {
    fn drop(&mut self) {
        let mut tunnels = self.0.tunnels.lock();
        if let Some(at) = tunnels.iter().position(|tunnel| *tunnel == self.1) {
            tunnels.swap_remove(at);
        }
    }
}

impl Links {
    /// The deadline of a probe. It grows with the Raft timers on an overloaded machine.
    pub fn probe_within(&self) -> Duration {
        let configured = Duration::from_millis(self.config.election_max_ms);
        configured.max(PROBE_WITHIN_MIN).mul_f32(evershard_raft::timer_stretch())
    }

    /// Takes effect at once, before the round has found the cause.
    pub fn record_failure(&self, node: u64) {
        self.peers.lock().entry(node).or_default().fails = true;
    }

    /// Adds the segments of a full-size probe that was answered.
    pub fn record_segments(&self, node: u64, segments: Segments) {
        self.peers.lock().entry(node).or_default().loss.record(segments);
    }

    pub fn record_round(&self, node: u64, state: State, report: Option<PeerReport>) {
        let mut peers = self.peers.lock();
        let link = peers.entry(node).or_default();
        link.fails = state != State::Working;
        link.outcome = (state, if link.outcome.0 == state { link.outcome.1.saturating_add(1) } else { 1 });
        link.report = report.map(|report| (Instant::now(), report)).or(link.report.take());
    }

    pub fn forget(&self, node: u64) {
        self.peers.lock().remove(&node);
    }

    /// The nodes whose last full-size probe failed.
    pub fn unreached(&self) -> Vec<u64> {
        self.peers.lock().iter().filter(|(_, link)| link.fails).map(|(node, _)| *node).collect()
    }

    /// The nodes to which probes keep losing packets.
    pub fn lossy(&self) -> Vec<u64> {
        self.peers.lock().iter().filter(|(_, link)| link.loss.is_lossy()).map(|(node, _)| *node).collect()
    }

    pub fn map(&self) -> LinkMap {
        let (mut map, fresh_for) = (LinkMap::default(), 3 * self.probe_within());
        map.add(self.config.node_id, &self.unreached(), &self.lossy());
        for (node, link) in self.peers.lock().iter() {
            if let Some((_, report)) = link.report.as_ref().filter(|(at, _)| at.elapsed() < fresh_for) {
                map.add(*node, &report.unreached, &report.lossy);
            }
        }
        map
    }

    /// For the health verdict, which must not flap. Pings end a cut sooner than the next probe would.
    pub fn describe(&self, answers_pings: impl Fn(u64) -> bool) -> Vec<PeerLink> {
        let describe = |(&node, link): (&u64, &Link)| {
            let state = match link.outcome {
                (State::Cut, _) if !answers_pings(node) => State::Cut,
                (state @ State::SmallOnly, 2..) | (state @ State::Slow, 3..) => state,
                _ if link.loss.is_lossy() => State::Slow,
                _ => State::Working,
            };
            PeerLink { node, state: state.into(), loss_percent: link.loss.percent() }
        };
        self.peers.lock().iter().map(describe).collect()
    }

    /// `None` at the limit.
    pub fn open_tunnel(self: &Arc<Self>, client: IpAddr, node: u64) -> Option<OpenTunnel> {
        let mut tunnels = self.tunnels.lock();
        (tunnels.len() < TUNNELS_MAX).then(|| {
            tunnels.push((client, node));
            OpenTunnel(Arc::clone(self), (client, node))
        })
    }

    pub fn relayed(&self) -> Vec<RelayedClient> {
        let mut tunnels = self.tunnels.lock().clone();
        tunnels.sort_unstable();
        tunnels.dedup();
        tunnels.into_iter().map(|(client, node)| RelayedClient { client: client.to_string(), node }).collect()
    }
}
