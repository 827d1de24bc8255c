//! The agent of a node: keeps what runs here to what the meta group decided.
//!
//! Several loops, so that a slow remote call never delays what is local, nor a group without a quorum all others: `run_local` (join, make and
//! start replicas, quarantine, the meta group's flush, readiness), `run_memberships` (of led groups) and `run_cluster` (on the meta leader
//! restores that were left behind, dead workers and ended sessions).
//!
//! Invariants:
//! - every step may be repeated, by this node or another;
//! - a replica takes part only after the meta group knows that it was created: an empty disk is then a lost replica and
//!   never a new one under an old id.
//!
//! Not here: the steps of memberships and sessions; unfinished tables (`tables`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::{
    GetNodeStatusRequest, GroupPlacement, GroupStanding, MarkReplicaCreated, MetaState, ReplicaPlacement,
    meta_command::Command,
};
use evershard_raft::Group;
use tokio_util::sync::CancellationToken;

use super::identity::ListedReplica;
use super::node::Node;
use super::steps::forget_steps;
use crate::memory::Allocated;
use crate::meta::state::{META_GROUP, gave_away, is_gone, serving};
use crate::model::Action;
use crate::telemetry::metric_definitions as metric;

const LOCAL_PAUSE: Duration = Duration::from_millis(50);
const CLUSTER_PAUSE: Duration = Duration::from_millis(200);
/// After a replica could not be opened, for a reason that may pass.
const START_AGAIN_PAUSE: Duration = Duration::from_secs(2);
const JOIN_PAUSE: Duration = Duration::from_millis(500);
/// The same, when nothing is wrong here but that some replica is led by nobody.
const ASK_PAUSE: Duration = Duration::from_secs(5);
const HEARING_PAUSE: Duration = Duration::from_secs(1);
const META_FLUSH_PAUSE: Duration = Duration::from_secs(1);
const SESSIONS_PAUSE: Duration = Duration::from_secs(5);
/// Entries that a replica may lack when its node is ready.
const CAUGHT_UP_LAG: u64 = 256;
/// Of replicas, as the metric has them.
const ROLES: [&str; 5] = ["leader", "follower", "learner", "candidate", "stopped"];

/// Runs until `stop`: what is local to the node.
pub async fn run_local(node: Arc<Node>, stop: CancellationToken) {
    let mut join_at = Instant::now();
    let mut ask_at = Instant::now();
    let mut flush_at = Instant::now();
    let mut measured = BTreeSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOCAL_PAUSE) => {}
        }
        let now = Instant::now();
        if now >= join_at && (node.needs_join() || (now >= ask_at && node.is_left_alone())) {
            node.join().await;
            join_at = Instant::now() + JOIN_PAUSE;
            ask_at = Instant::now() + ASK_PAUSE;
        }
        node.learn_addresses();
        node.place_replicas().await;
        node.initialize_groups().await;
        node.quarantine_halted().await;
        if Instant::now() >= flush_at {
            node.flush_meta().await;
            node.count_replicas(&mut measured);
            node.count_snapshots();
            forget_steps(&node.replicas);
            flush_at = Instant::now() + META_FLUSH_PAUSE;
        }
        node.readiness.set(node.not_ready());
    }
}

/// Runs until `stop`: who is in the groups that this node leads.
pub async fn run_memberships(node: Arc<Node>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CLUSTER_PAUSE) => {}
        }
        node.reconcile_memberships().await;
    }
}

/// Runs until `stop`: what this node does for the cluster when it leads the meta group.
pub async fn run_cluster(node: Arc<Node>, stop: CancellationToken) {
    let mut sessions_at = Instant::now() + SESSIONS_PAUSE;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CLUSTER_PAUSE) => {}
        }
        let leadership = node.replicas.meta().map(|m| m.raft.leadership()).unwrap_or_default();
        if !leadership.is_self || !leadership.is_ready {
            continue;
        }
        node.tend_restore().await;
        node.end_dead_workers(leadership.term).await;
        if Instant::now() >= sessions_at {
            node.expire_sessions(leadership.term).await;
            sessions_at = Instant::now() + SESSIONS_PAUSE;
        }
    }
}

/// Runs until `stop`: asks the other nodes whether they are there, for the routing table.
pub async fn run_hearing(node: Arc<Node>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(HEARING_PAUSE) => {}
        }
        let state = node.meta_state();
        let mut others: Vec<String> =
            state.nodes.iter().filter(|n| n.id != node.config.node_id).map(|n| n.address.clone()).collect();
        if others.is_empty() {
            // Its copy of the meta state is empty yet, and may be so for want of what a peer knows of recoveries.
            others.extend(node.config.peers.iter().filter(|peer| **peer != node.config.advertise).cloned());
        }
        let asked = others.into_iter().map(|address| {
            let node = node.clone();
            async move {
                let Ok(mut client) = node.peers.admin(&address) else { return };
                let mut request = tonic::Request::new(GetNodeStatusRequest::default());
                request.set_timeout(HEARING_PAUSE);
                match client.get_node_status(request).await {
                    Ok(status) => {
                        let status = status.into_inner();
                        node.heed(&status).await;
                        // Another cluster's node may have the address by now, and the same number.
                        if status.cluster_id == node.cluster_id() {
                            node.hear_archived(&status.archived);
                            node.hear(status);
                        }
                    }
                    Err(status) => tracing::trace!(address, %status, "not heard of"),
                }
            }
        });
        futures_util::future::join_all(asked).await;
    }
}

impl Node {
    /// Tells the lanes where the nodes are: one may have moved since a leader began to replicate to it.
    pub(super) fn learn_addresses(&self) {
        let Ok(registry) = self.registry() else { return };
        for other in self.meta_state().nodes.iter().filter(|n| n.id != self.config.node_id) {
            registry.learn_address(other.id, &self.address_of(other));
        }
    }

    /// Makes and starts the replicas that the meta group placed here, and deletes what it gave to others.
    async fn place_replicas(self: &Arc<Self>) {
        let state = self.meta_state();
        if state.cluster_id.is_empty() || state.cluster_id != self.cluster_id() {
            self.open_known_meta().await;
            return;
        }
        let listed = self.listed();
        let is_placed =
            |replica: &u64| state.groups.iter().flat_map(|g| &g.replicas).any(|r| r.replica == *replica);
        self.not_in_place.lock().retain(|replica, _| is_placed(replica));
        for group in &state.groups {
            for placed in group.replicas.iter().filter(|r| r.node == self.config.node_id) {
                let known = listed.iter().find(|r| r.replica == placed.replica).copied();
                let problem =
                    self.place_replica(group, placed, known).await.err().map(|error| error.to_string());
                self.say_once(group.group, placed.replica, problem);
            }
        }
        for held in listed {
            let (group, replica) = (held.group, held.replica);
            if self.is_replaced(&state, &held) {
                if !self.rests(replica)
                    && let Err(error) = self.destroy_replica(held).await
                {
                    tracing::error!(group, replica, %error, "a replaced replica is not deleted; tried again");
                    self.start_again_at.lock().insert(replica, Instant::now() + START_AGAIN_PAUSE);
                }
            } else if is_gone(&state, group)
                && let Err(error) = self.open_listed(held).await
            {
                // This node was started again before the end of its log was archived.
                tracing::warn!(group, replica, %error, "a replaced replica is not open, and its log cannot be archived yet");
            }
        }
    }

    /// Opens the meta group's replica that took part before, and halted or could not be opened at the start. Where no other node has its state
    /// either, nobody tells what is placed here, this replica included.
    async fn open_known_meta(self: &Arc<Self>) {
        let known = self.listed().into_iter().find(|r| r.group == META_GROUP && r.started && !r.damaged);
        if let Some(known) = known {
            let problem = self.open_listed(known).await.err().map(|error| error.to_string());
            self.say_once(known.group, known.replica, problem);
        }
    }

    /// What keeps a replica from its place is looked at many times a second, and said when it changes.
    fn say_once(&self, group: u64, replica: u64, problem: Option<String>) {
        let mut said = self.not_in_place.lock();
        let Some(problem) = problem else {
            said.remove(&replica);
            return;
        };
        if said.get(&replica) != Some(&problem) {
            tracing::warn!(group, replica, error = problem, "a replica is not in place yet");
            said.insert(replica, problem);
        }
    }

    async fn place_replica(
        self: &Arc<Self>,
        group: &GroupPlacement,
        placed: &ReplicaPlacement,
        known: Option<ListedReplica>,
    ) -> Result<(), super::error::NodeError> {
        match known {
            // Made here from an old copy of the placement, after it was made and lost: not the replica that the group knows.
            Some(known) if placed.created && placed.making != known.making && !known.started => {
                self.destroy_replica(known).await?;
            }
            Some(known) if placed.created => {
                self.open_listed(known).await?;
            }
            Some(known) => self.mark_created(known).await,
            // Created, and not here: the disk was wiped. Join gives it a successor.
            None if placed.created => {}
            None => {
                let new = ListedReplica {
                    group: group.group,
                    shard: group.shard,
                    replica: placed.replica,
                    range_start: group.range_start,
                    range_end: group.range_end,
                    started: false,
                    making: uuid::Uuid::new_v4().as_u64_pair().0 | 1,
                    damaged: false,
                };
                self.create_replica(new).await?;
                self.mark_created(new).await;
            }
        }
        Ok(())
    }

    /// Starts a replica, unless it runs, is quarantined, or could not be opened a moment ago.
    async fn open_listed(self: &Arc<Self>, known: ListedReplica) -> Result<(), super::error::NodeError> {
        let quarantined = self.replicas.quarantined().iter().any(|q| q.listed.replica == known.replica);
        if quarantined || self.rests(known.replica) || self.replicas.raft(known.group).is_some() {
            return Ok(());
        }
        let started = self.start_replica(known).await;
        if started.is_err() {
            self.start_again_at.lock().insert(known.replica, Instant::now() + START_AGAIN_PAUSE);
        }
        started
    }

    /// Whether something went wrong with a replica a moment ago.
    fn rests(&self, replica: u64) -> bool {
        self.start_again_at.lock().get(&replica).is_some_and(|at| *at > Instant::now())
    }

    async fn mark_created(self: &Arc<Self>, replica: ListedReplica) {
        let mark = Command::MarkReplicaCreated(MarkReplicaCreated {
            group: replica.group,
            replica: replica.replica,
            making: replica.making,
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        if let Err(error) = self.propose_meta(mark, deadline).await {
            tracing::debug!(group = replica.group, replica = replica.replica, %error, "not marked as created yet");
        }
    }

    /// A replica here whose place the meta group gave away for good. A stale copy of the meta state must not delete a
    /// living replica: so its own group must have let it go too, or it must be quarantined, or nobody must speak to it any more. A whole group
    /// that is gone, though, is gone in every later state, and in no state from before it was there: it goes once its log is archived.
    fn is_replaced(&self, state: &MetaState, held: &ListedReplica) -> bool {
        if is_gone(state, held.group) {
            return !self.is_archived_still(held);
        }
        if self.is_left_behind(held) {
            return true;
        }
        if !gave_away(state, held.group, held.replica) {
            return false;
        }
        if self.replicas.quarantined().iter().any(|q| q.listed.replica == held.replica) {
            return true;
        }
        let raft = self.replicas.raft(held.group).filter(|raft| raft.replica() == held.replica);
        raft.is_some_and(|raft| {
            let members = raft.members();
            !members.voters.is_empty() && members.peer(held.replica).is_none()
        })
    }

    async fn flush_meta(self: &Arc<Self>) {
        let Some(meta) = self.replicas.meta() else { return };
        let flushed = tokio::task::spawn_blocking({
            let meta = meta.clone();
            move || {
                meta.machine.flush(|index| {
                    matches!(meta.raft.log().wait_durable(index, Duration::from_secs(1)), Ok(true))
                })
            }
        })
        .await;
        match flushed {
            Ok(Ok(true)) => meta.raft.flushed(),
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "the meta group's state is not flushed; its log is kept")
            }
            Err(error) => tracing::error!(%error, "the meta group's flush panicked"),
        }
    }

    fn not_ready(&self) -> Option<String> {
        let state = self.meta_state();
        if state.cluster_id.is_empty() {
            return Some("no cluster yet".into());
        }
        if let Some(found) = self.replicas.quarantined().first() {
            return Some(format!(
                "the replica of group {} is quarantined: {}",
                found.listed.group, found.reason
            ));
        }
        for group in &state.groups {
            let is_built = group.standing() == GroupStanding::Building;
            if is_built || group.replicas.iter().all(|r| r.node != self.config.node_id) {
                continue;
            }
            let Some(raft) = self.replicas.raft(group.group) else {
                return Some(format!("the replica of group {} is not started", group.group));
            };
            if raft.leadership().leader.is_none() {
                return Some(format!("group {} has no leader", group.group));
            }
            if group.group != META_GROUP && self.replicas.shard(group.group).is_ok_and(|r| !r.machine.ready())
            {
                return Some(format!("the replica of group {} is replaying its log", group.group));
            }
            // Whoever restarts nodes one by one goes on with the next when this one is ready. Until then a group may need all others.
            let votes = |r: &ReplicaPlacement| r.replica == raft.replica() && r.replaces == 0;
            if !group.replicas.iter().any(votes) {
                return Some(format!("a lost replica of group {} is not replaced yet", group.group));
            }
            if !self.has_caught_up(&raft) {
                return Some(format!(
                    "the replica of group {} lacks what was committed while it was away",
                    group.group
                ));
            }
        }
        None
    }

    /// Whether a replica had nearly everything that is committed, once since this node was started. Later it may lag for a while.
    fn has_caught_up(&self, raft: &Group) -> bool {
        let replica = raft.replica();
        if self.caught_up.lock().contains(&replica) {
            return true;
        }
        let status = raft.status();
        let applied = status.applied.map_or(0, |at| at.index);
        // Its leader tells it how far the group is, before it has the entries.
        let has_all = raft.leadership().is_ready
            || status.committed.is_some_and(|committed| committed <= applied + CAUGHT_UP_LAG);
        if has_all {
            self.caught_up.lock().insert(replica);
        }
        has_all
    }

    fn count_snapshots(&self) {
        let Ok(registry) = self.registry() else { return };
        let figures = registry.snapshot_figures();
        for (outcome, count) in
            [("sent", figures.sent), ("received", figures.received), ("failed", figures.failed)]
        {
            metrics::counter!(metric::SNAPSHOTS_TOTAL, "outcome" => outcome).absolute(count);
        }
        for (kind, bytes) in [
            ("sent", figures.bytes_sent),
            ("received", figures.bytes_received),
            ("skipped", figures.bytes_skipped),
        ] {
            metrics::counter!(metric::SNAPSHOT_BYTES_TOTAL, "kind" => kind).absolute(bytes);
        }
        metrics::counter!(metric::SNAPSHOTS_RESUMED_TOTAL).absolute(figures.resumed);
        metrics::counter!(metric::SNAPSHOT_CHUNKS_REPEATED_TOTAL).absolute(figures.chunks_repeated);
        metrics::gauge!(metric::SNAPSHOT_BYTES_PER_SECOND).set(figures.bytes_per_second as f64);
    }

    /// `measured`: the shards whose replicas were measured the last time.
    fn count_replicas(&self, measured: &mut BTreeSet<u32>) {
        metrics::gauge!(metric::MEMORY_USED_BYTES).set(self.budget.used() as f64);
        metrics::gauge!(metric::MEMORY_BUDGET_BYTES).set(self.budget.limit().unwrap_or(0) as f64);
        if let Some(allocated) = Allocated::now() {
            metrics::gauge!(metric::ALLOCATOR_USED_BYTES).set(allocated.used as f64);
            metrics::gauge!(metric::ALLOCATOR_RESIDENT_BYTES).set(allocated.resident as f64);
        }
        let written =
            |part: &'static str| metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => part);
        let log = self.log.stats();
        written("log").absolute(log.written_bytes);
        metrics::counter!(metric::LOG_ENTRIES_DAMAGED_TOTAL).absolute(log.damaged_in_memory);
        // What grew, and not the sum of what there is: a replica that goes takes nothing away.
        let compacted = self.replicas.shards().iter().map(|replica| replica.take_compacted_bytes()).sum();
        written("compaction").increment(compacted);
        self.flusher.report_backlog();
        // During a restore two groups have the same shard: the one that serves is meant.
        let groups: BTreeSet<u64> = serving(&self.meta_state()).map(|group| group.group).collect();
        let mut replicas = self.replicas.shards();
        replicas.retain(|replica| groups.contains(&replica.listed.group));
        let running = replicas.iter().map(|replica| replica.listed.shard).collect();
        // What was said last would stay: that it leads, of a replica that is quarantined or gone.
        measured.difference(&running).for_each(|shard| no_replica(*shard));
        *measured = running;
        for replica in replicas {
            let shard = replica.listed.shard.to_string();
            let raft = replica.raft.status();
            metrics::gauge!(metric::REPLICA_IN_FLIGHT_BYTES, "shard" => shard.clone())
                .set(raft.in_flight_bytes as f64);
            metrics::counter!(metric::REPLICA_FORGOTTEN_TOTAL, "shard" => shard.clone())
                .absolute(raft.forgotten);
            let role = format!("{:?}", raft.role).to_lowercase();
            for known in ROLES {
                let value = if role == known { 1.0 } else { 0.0 };
                metrics::gauge!(metric::REPLICA_ROLE, "shard" => shard.clone(), "role" => known).set(value);
            }
            let status = replica.machine.status();
            metrics::gauge!(metric::REPLICA_APPLIED_INDEX, "shard" => shard.clone())
                .set(status.applied as f64);
            metrics::gauge!(metric::REPLICA_FLUSHED_INDEX, "shard" => shard.clone())
                .set(status.flushed as f64);
            let rows: u64 = status.tables.iter().map(|t| t.rows).sum();
            metrics::gauge!(metric::REPLICA_ROWS, "shard" => shard.clone()).set(rows as f64);
            for (table, counts) in replica.machine.offences().totals() {
                let Some(schema) = replica.reader.schema(table) else {
                    // Told while the table was dropped, or it was not in a snapshot any more.
                    replica.machine.offences().forget(table);
                    continue;
                };
                for action in Action::ALL.into_iter().filter(|action| counts.of(*action) > 0) {
                    let table = schema.name().to_owned();
                    metrics::counter!(metric::NON_FINITE_TOTAL, "shard" => shard.clone(), "table" => table, "action" => action.name())
                        .absolute(counts.of(action));
                }
            }
        }
    }
}

/// The gauges of a shard of which no replica runs here any more.
fn no_replica(shard: u32) {
    let shard = shard.to_string();
    for role in ROLES {
        metrics::gauge!(metric::REPLICA_ROLE, "shard" => shard.clone(), "role" => role).set(0.0);
    }
    for name in [
        metric::REPLICA_APPLIED_INDEX,
        metric::REPLICA_FLUSHED_INDEX,
        metric::REPLICA_ROWS,
        metric::REPLICA_IN_FLIGHT_BYTES,
    ] {
        metrics::gauge!(name, "shard" => shard.clone()).set(0.0);
    }
}
