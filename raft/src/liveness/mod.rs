//! Failure detection per pair of nodes.
//!
//! Each node pings its peers once per heartbeat interval. The transport answers with the node's roster, without involving a
//! Raft core or the disk. Pings only decide when to campaign and when to send heartbeats. They never extend a lease.
//!
//! A node without requests *rests*: it pings less often, and its first missed ping counts for those that it skipped. A failure
//! is then detected after the same time on average.

mod roster;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use openraft::Instant;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

pub(crate) use self::roster::Claim;
use self::roster::Roster;
use crate::activity::Flag;
use crate::options::RaftTiming;
use crate::stretch;
use crate::transport::{Body, FrameKind, Lane, Refusal, Target, Transport};
use crate::type_config::{Peer, Runtime};

/// A node rests after this many rounds of pings without a request, a missed reply or a change.
const CALM_ROUNDS: u32 = 32;
/// Heartbeat intervals between the pings of a resting node.
const RESTING_INTERVAL: u32 = 5;

/// Whether a node answers pings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reachability {
    /// It answers.
    #[default]
    Up,
    /// It missed about `election_min` of pings. Its followers prepare to campaign.
    Suspect,
    /// It missed `election_max` of pings.
    Down,
}

#[derive(Default)]
struct Watched {
    peer: Peer,
    /// Sums failed pings instead of elapsed time, so that a pause of this process does not count against the peer.
    missed: Duration,
    reachability: Reachability,
    roster: Roster,
    /// A moving average of real ping times.
    round_trip: Duration,
}

/// What this node knows about its peers from pings.
#[derive(Default)]
pub struct NodeLiveness {
    own: Mutex<Roster>,
    peers: RwLock<BTreeMap<u64, Watched>>,
    changed: Notify,
    /// Replies since the last call of [`Self::rouse`].
    calm_pings: AtomicU32,
    is_resting: Flag,
    roused: Notify,
}

impl NodeLiveness {
    /// A node that has missed no ping yet, such as this one, is up.
    #[must_use]
    pub fn reachability(&self, node: u64) -> Reachability {
        self.peers.read().get(&node).map(|peer| peer.reachability).unwrap_or_default()
    }

    /// The groups that other nodes last claimed to lead, as `(group, term, node)`.
    #[must_use]
    pub fn leaders(&self) -> Vec<(u64, u64, u64)> {
        let peers = self.peers.read();
        peers
            .iter()
            .flat_map(|(node, peer)| peer.roster.led().map(|claim| (claim.group, claim.term, *node)))
            .collect()
    }

    /// Resolves when a peer's reachability or roster changes after this call.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Stops pinging a node that left the cluster.
    pub fn forget(&self, node: u64) {
        self.peers.write().remove(&node);
    }

    pub(crate) fn publish(&self, replica: u64, claim: Option<Claim>) {
        self.own.lock().set(replica, claim);
    }

    pub(crate) fn is_resting(&self) -> bool {
        self.is_resting.get()
    }

    /// Ends or puts off the node's rest.
    pub(crate) fn rouse(&self) {
        self.calm_pings.store(0, Ordering::Relaxed);
        if self.is_resting.set(false) {
            self.roused.notify_waiters();
        }
    }

    /// Whether `node` is up and its `replica` makes this claim.
    pub(crate) fn confirms(&self, node: u64, replica: u64, claim: Claim) -> bool {
        let peers = self.peers.read();
        peers.get(&node).is_some_and(|peer| {
            peer.reachability == Reachability::Up && peer.roster.get(replica) == Some(claim)
        })
    }

    pub(crate) fn answer(&self, ping: Bytes) -> Result<Bytes, Refusal> {
        self.own.lock().reply(ping).map_err(|error| Refusal::Unreadable(error.to_string()))
    }

    /// Pings `peer` until it is forgotten or `self` is dropped.
    pub(crate) fn watch<RT: Runtime>(
        self: &Arc<Self>,
        peer: &Peer,
        transport: &Arc<dyn Transport>,
        timing: &RaftTiming,
    ) {
        let mut peers = self.peers.write();
        let watched = peers.entry(peer.node).or_insert_with(|| {
            drop(RT::spawn(ping::<RT>(
                Arc::downgrade(self),
                peer.node,
                Arc::clone(transport),
                timing.clone(),
            )));
            Watched::default()
        });
        watched.peer.clone_from(peer);
    }

    /// Records how long a ping took. Returns how long it takes to hear from half of the peers that answer, so that one slow
    /// node does not count.
    fn record_round_trip(&self, node: u64, took: Duration) -> Duration {
        let mut peers = self.peers.write();
        if let Some(peer) = peers.get_mut(&node) {
            peer.round_trip = (3 * peer.round_trip + took) / 4;
        }
        let answering = peers.values().filter(|peer| peer.reachability != Reachability::Down);
        let mut times: Vec<Duration> = answering.map(|peer| peer.round_trip).collect();
        times.sort_unstable();
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// Records a reply, or the time that a missed one counts for.
    fn record(&self, node: u64, outcome: Result<Option<Roster>, Duration>, timing: &RaftTiming) {
        let mut peers = self.peers.write();
        let Some(peer) = peers.get_mut(&node) else { return };
        peer.missed = outcome.as_ref().err().map_or(Duration::ZERO, |missed| peer.missed + *missed);
        let reachability = match peer.missed + timing.heartbeat / 2 {
            missed if missed >= timing.election_max => Reachability::Down,
            missed if missed >= timing.election_min => Reachability::Suspect,
            _ => Reachability::Up,
        };
        let mut has_changed = std::mem::replace(&mut peer.reachability, reachability) != reachability;
        if let Ok(Some(roster)) = outcome {
            has_changed |= peer.roster != roster;
            peer.roster = roster;
        }
        let is_calm = peer.missed.is_zero() && !has_changed && stretch::timer_stretch() == 1.0;
        let needed = CALM_ROUNDS * peers.len() as u32;
        drop(peers);
        if !is_calm {
            self.rouse();
        } else if self.calm_pings.fetch_add(1, Ordering::Relaxed) >= needed {
            self.is_resting.set(true);
        }
        if has_changed {
            self.changed.notify_waiters();
        }
    }
}

async fn ping<RT: Runtime>(
    liveness: Weak<NodeLiveness>,
    node: u64,
    transport: Arc<dyn Transport>,
    timing: RaftTiming,
) -> Option<()> {
    // The intervals by which the next ping is late.
    let mut skipped = 0;
    loop {
        let sent_at = RT::Instant::now();
        let (peer, body) = liveness
            .upgrade()?
            .peers
            .read()
            .get(&node)
            .map(|known| (known.peer.clone(), known.roster.ping()))?;
        let mut call = transport.call(
            &Target { peer, group: 0, replica: 0 },
            Lane::Control,
            FrameKind::Ping,
            Body::ready(body),
        );
        loop {
            let reply = RT::timeout(timing.heartbeat, &mut call).await;
            let is_over = reply.is_ok() || sent_at.elapsed() >= timing.append_timeout;
            let is_answered = matches!(reply, Ok(Ok(_)));
            let outcome = match reply {
                Ok(Ok(body)) => Roster::decode(body).map_err(|_| timing.heartbeat),
                Ok(Err(_)) => Err(timing.heartbeat),
                // A slow reply is weaker evidence than a broken connection.
                Err(_) => Err(timing.heartbeat * 2 / 3),
            };
            // On average, a peer that is silent now has failed in the middle of those intervals.
            let weight = 1 + std::mem::take(&mut skipped) / 2;
            let liveness = liveness.upgrade()?;
            liveness.record(node, outcome.map_err(|missed| missed * weight), &timing);
            if is_answered {
                // One long pause, such as that of a frozen process, is not a slow machine.
                let took = stretch::real_elapsed(sent_at).min(stretch::stretched(timing.election_max));
                stretch::adapt::<RT>(liveness.record_round_trip(node, took), timing.election_max);
            }
            if is_over {
                break;
            }
        }
        // Not stretched, so that the timers recover quickly.
        RT::sleep_until(sent_at + timing.heartbeat.div_f64(stretch::timer_stretch().into())).await;
        let liveness = liveness.upgrade()?;
        let roused = liveness.roused.notified();
        if liveness.is_resting() {
            let _ = RT::timeout_at(sent_at + timing.heartbeat * RESTING_INTERVAL, roused).await;
            let intervals = sent_at.elapsed().div_duration_f32(timing.heartbeat).round() as u32;
            skipped = intervals.clamp(1, RESTING_INTERVAL) - 1;
        }
    }
}
