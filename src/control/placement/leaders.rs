//! What a node does about its disk: a full or a hung one leads nothing that another could lead, and a full one takes no
//! pushes.
//!
//! | the disk | leaderships | elections | pushes | pulls |
//! |---|---|---|---|---|
//! | below the low-water mark | handed to a node with room | stands only where no node with room can lead | EXHAUSTED | go on |
//! | hung | handed over; else no more heartbeats | does not stand | refused while leadership moves | by the new leader |
//!
//! A node whose certificate has expired avoids leading like a full one, because no client can connect to it.
//!
//! A node that cannot send full-size messages to a quorum hands over and does not stand, while another voter can. One
//! that only has more failing links than another voter, or needs lossy links for a quorum, hands over and still stands
//! (`LinkMap::better_than`).
//!
//! A leader also refuses pushes when so many of its followers' disks are below their marks that only they could make the
//! quorum: what those have left is for what a group needs to live.
//!
//! And it refuses those to a shard whose flushes go on failing, for whatever reason, once memory is full of what they should have written, and
//! hands that shard over. A follower refuses entries then, as with a full disk.
//!
//! Invariants:
//! - nothing here waits for the disk;
//! - a full node goes on voting, and following while its log has room (`evershard_raft`, `Refusal::NoRoom`);
//! - all of it ends by itself when the disk is well again.
//!
//! Not here: looking at the disk (`disk::monitor`), the log's reserve (`evershard_storage::log`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_node::disk::{DiskView, DiskWatch, PushGate};
use evershard_node::peer::{LinkMap, Links, Liveness};
use evershard_node::replica::Replicas;
use evershard_process::ticker::sleep_unless;
use evershard_raft::{Group, Peer};
use evershard_storage::log::LogRoom;
use evershard_telemetry::Readiness;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

const PAUSE: Duration = Duration::from_millis(50);
/// For one leadership to move.
const HAND_OVER_WITHIN: Duration = Duration::from_millis(500);
/// Before the same group's leadership is tried again.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(2);
/// The same where flushes fail: whether those of the others do is not heard of, and then it goes round and round. But a node that is stopped
/// may hand it back here, where pushes are refused, and clients give up after half a minute.
const STUCK_PAUSE: Duration = Duration::from_secs(10);
/// A hung leader that could not hand over within this falls silent.
const SILENT_AFTER: Duration = Duration::from_millis(500);
/// A full node stands after all when its group has had no leader for this many election timeouts: it may be the only one that has everything.
const LEADERLESS_TIMEOUTS: u32 = 8;
/// A message of a push, about: without room for it a log takes none.
const PUSH_BYTES: u64 = 256 << 10;
/// Entries that a successor may lack.
const CAUGHT_UP_LAG: u64 = 64;

/// What the loop remembers of the groups.
#[derive(Default)]
struct Memory {
    /// When to try again to hand a group over.
    hand_over_at: HashMap<u64, Instant>,
    /// Since when the disk hangs.
    stalled_since: Option<Instant>,
    /// Since when another voter of the group has had better links.
    outranked_since: HashMap<u64, Instant>,
    /// Something was in trouble at the last look: there is something to take back when nothing is.
    was_troubled: bool,
}

/// Applies backpressure and moves leadership when a disk is full or stalled, links fail, or the certificate has expired.
#[derive(new)]
pub(super) struct DiskKeeper {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    readiness: Readiness,
    disk: Arc<DiskWatch>,
    push_gate: Arc<PushGate>,
    liveness: Arc<Liveness>,
    links: Arc<Links>,
}

impl DiskKeeper {
    /// Runs until `stop`.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut memory = Memory::default();
        while sleep_unless(&stop, PAUSE).await {
            self.keep_to_disk(&mut memory).await;
        }
    }

    async fn keep_to_disk(&self, memory: &mut Memory) {
        let view = self.disk.view();
        self.disk.measure(&view);
        self.show_disk(&view);
        memory.note_stall(view.is_stalled);
        let mut unflushed = self.unflushed();
        let has_expired = self.readiness.has_expired();
        let avoids_leading = view.is_low || has_expired;
        let links = self.links.map();
        let is_troubled = avoids_leading
            || view.is_stalled
            || self.liveness.hears_of_full()
            || !unflushed.is_empty()
            || links.is_impaired(self.config.node_id);
        if !is_troubled && !std::mem::replace(&mut memory.was_troubled, is_troubled) {
            return;
        }
        memory.was_troubled = is_troubled;
        let mut shut = HashMap::new();
        let (mut moving, mut yielding) = (Vec::new(), Vec::new());
        let (shards, meta) = (self.replicas.shards(), self.replicas.meta());
        let groups = shards.iter().map(|r| &r.raft).chain(meta.iter().map(|m| &m.raft));
        for raft in groups {
            let leadership = raft.leadership();
            let others: Vec<u64> = raft.members().voters.values().map(|peer| peer.node).collect();
            let can_others = others.iter().any(|other| self.could_lead(*other, &links, &others));
            let better = self.better_linked(raft.group(), &links, &others, memory);
            let is_cut_off = !better.is_empty() && !links.has_quorum(self.config.node_id, &others);
            let waited = Duration::from_millis(self.config.election_max_ms) * LEADERLESS_TIMEOUTS;
            let stands_back = is_cut_off || (avoids_leading && can_others);
            raft.set_may_stand(!view.is_stalled && (!stands_back || raft.unled_for() > waited));
            // With everybody in trouble, a silent leader would only take the reads away too.
            raft.set_heartbeats(!(can_others && memory.is_stalled_for(SILENT_AFTER)));
            if !leadership.is_self {
                continue;
            }
            let stuck = unflushed.remove(&raft.group());
            let is_in_trouble = avoids_leading || view.is_stalled || stuck.is_some();
            if let Some(reason) = self.full_reason(&view, &others).or(stuck) {
                shut.insert(raft.group(), reason);
            }
            if !memory.is_hand_over_due(raft.group()) {
                continue;
            }
            // A successor that lacks entries refuses, but the attempt ends this term, and the others then elect one.
            let is_current = |to: &u64| is_cut_off || raft.lag(*to).is_some_and(|lag| lag <= CAUGHT_UP_LAG);
            if let Some(to) = raft.successor_among(|peer| better.contains(&peer.node)).filter(is_current) {
                memory.hand_over_at.insert(raft.group(), Instant::now() + HAND_OVER_PAUSE);
                yielding.push(hand_over(raft.clone(), to, "another node has better links"));
            } else if is_in_trouble {
                moving.push((raft.clone(), others));
            }
        }
        self.push_gate.set(shut);
        let (what, pause) = if view.is_stalled {
            ("the disk is hung", HAND_OVER_PAUSE)
        } else if view.is_low {
            ("the disk is full", HAND_OVER_PAUSE)
        } else if has_expired {
            ("the certificate has expired", HAND_OVER_PAUSE)
        } else {
            ("the disk is refusing flushes", STUCK_PAUSE)
        };
        let moved = moving.into_iter().filter_map(|(raft, voters)| {
            let to = raft.successor_among(|peer: &Peer| self.could_lead(peer.node, &links, &voters))?;
            // One that lags would leave the group without a leader until it has caught up.
            raft.lag(to).filter(|lag| view.is_stalled || *lag <= CAUGHT_UP_LAG)?;
            memory.hand_over_at.insert(raft.group(), Instant::now() + pause);
            Some(hand_over(raft, to, what))
        });
        yielding.extend(moved);
        join_all(yielding).await;
    }

    fn could_lead(&self, node: u64, links: &LinkMap, voters: &[u64]) -> bool {
        self.liveness.has_room(node) && links.has_quorum(node, voters)
    }

    /// The voters that this node should yield to. Peers notice the same fault up to a round of probes later, and its end
    /// up to two, so their advantage must last longer than that.
    fn better_linked(&self, group: u64, links: &LinkMap, voters: &[u64], memory: &mut Memory) -> Vec<u64> {
        let has_quorum = links.has_quorum(self.config.node_id, voters);
        let mut better = links.better_than(self.config.node_id, voters);
        better.retain(|node| !has_quorum || self.liveness.has_room(*node));
        if better.is_empty() {
            memory.outranked_since.remove(&group);
            return better;
        }
        let lasted = memory.outranked_since.entry(group).or_insert_with(Instant::now).elapsed();
        let rounds = if has_quorum { 2.8 } else { 1.3 };
        if lasted >= self.links.probe_within().mul_f32(rounds) { better } else { Vec::new() }
    }

    /// Why a group led here takes no pushes.
    fn full_reason(&self, view: &DiskView, voters: &[u64]) -> Option<String> {
        let own = self.config.node_id;
        if view.is_low {
            return self.disk.note(own, view);
        }
        let full: BTreeMap<u64, String> = voters
            .iter()
            .filter(|node| **node != own)
            .filter_map(|node| Some((*node, self.liveness.full_note_of(*node)?)))
            .collect();
        let quorum = voters.len() / 2 + 1;
        let is_short = !full.is_empty() && voters.len() - full.len() < quorum;
        is_short.then(|| full.into_values().collect::<Vec<_>>().join("; "))
    }

    /// The groups whose rows fill this node's memory because they cannot be flushed, and what to say of it.
    fn unflushed(&self) -> HashMap<u64, String> {
        let node = self.config.node_id;
        let what =
            || format!("the memory of node {node} is full of rows that cannot be flushed; its log says why");
        let lacking = self.replicas.shards_where(|replica| replica.machine.lacks_room());
        lacking.iter().map(|replica| (replica.listed.group, what())).collect()
    }

    fn show_disk(&self, view: &DiskView) {
        let note = self.disk.note(self.config.node_id, view);
        let keeps_nothing = match view.room {
            LogRoom::Ample => false,
            LogRoom::Reserve { bytes } => bytes < self.config.log_segment_bytes / 2 + PUSH_BYTES,
            LogRoom::Out => true,
        };
        if view.is_stalled || keeps_nothing {
            self.readiness.set_disk(note, None);
        } else {
            self.readiness.set_disk(None, note);
        }
    }
}

async fn hand_over(raft: Group, to: u64, cause: &'static str) {
    let group = raft.group();
    tracing::warn!(group, to, "{cause}: leadership is handed over");
    // The core of a group on a hung disk may not even answer.
    let moved = tokio::time::timeout(2 * HAND_OVER_WITHIN, raft.transfer_leader(to, HAND_OVER_WITHIN));
    match moved.await {
        Ok(Ok(())) => tracing::info!(group, to, "leadership was handed over"),
        Ok(Err(error)) => tracing::warn!(group, to, %error, "leadership was not handed over yet"),
        Err(_) => tracing::warn!(group, to, "the group did not answer"),
    }
}

impl Memory {
    fn note_stall(&mut self, is_stalled: bool) {
        self.stalled_since = is_stalled.then(|| self.stalled_since.unwrap_or_else(Instant::now));
    }

    fn is_stalled_for(&self, time: Duration) -> bool {
        self.stalled_since.is_some_and(|since| since.elapsed() >= time)
    }

    fn is_hand_over_due(&self, group: u64) -> bool {
        self.hand_over_at.get(&group).is_none_or(|at| *at <= Instant::now())
    }
}
