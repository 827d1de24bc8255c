//! Decides which server is a node. Nodes greet each other before they open a replica, and then every second.
//!
//! | The server is not the remembered incarnation, and | It is |
//! |---|---|
//! | another one answers at the remembered address | a copy, and refused |
//! | it kept running while another disk took its place | a copy, and refused |
//! | its disk continues the remembered one, or has none of its replicas | admitted, at any address |
//! | its disk is older | admitted once it has given up its replicas, which are then rebuilt |
//! | the same, but a group would have no intact majority | refused |
//!
//! A node acts only on the verdict of a peer that it has admitted itself, so a copy cannot accuse its original. Nor does
//! it believe a peer that has missed an unsafe recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::{gave_away, is_gone};
use evershard_node::incarnation::{Incarnations, REFUSED_FILE, Witness, running};
use evershard_node::peer::PeerClients;
use evershard_node::replica::{
    IdentityStore, MetaView, NodeError, RaftHost, ReplicaManager, Replicas, Storage, blocking,
};
use evershard_process::ticker::sleep_unless;
use evershard_process::turns::Turns;
use evershard_proto::v1::identity_problem::Kind;
use evershard_proto::v1::{GreetReply, Greeting, IntactReplica, MetaState};
use evershard_storage::mutants::Mutant;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const GREET_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// For the remembered address to answer. A greeting includes this.
const ASK_WITHIN: Duration = Duration::from_secs(1);
const GREET_WITHIN: Duration = Duration::from_millis(1500);
/// An incarnation that does not answer counts as stopped once it has not greeted for this long.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// A starting node retries a refusal for this long. A predecessor still answers briefly after it has released the disk.
const REFUSED_AFTER: Duration = Duration::from_secs(4);

#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Greeter {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    identity: Arc<IdentityStore>,
    incarnations: Arc<Incarnations>,
    view: Arc<MetaView>,
    manager: Arc<ReplicaManager>,
    raft_host: Arc<RaftHost>,
    /// By replica, the last entry of its log when the node started.
    found: BTreeMap<u64, u64>,
    #[new(default)]
    has_started: AtomicBool,
    /// The address of the server that has taken this one's place while it ran.
    #[new(default)]
    replaced_by: SetOnce<String>,
    /// By node.
    #[new(default)]
    judging: Turns<u64>,
}

impl Greeter {
    /// Greets the peers before any replica is opened. One that does not answer cannot be awaited: it may be starting too.
    ///
    /// # Errors
    /// This server is a copy, or its disk was rolled back and cannot be rebuilt.
    pub async fn introduce(&self, mut addresses: Vec<String>) -> Result<(), NodeError> {
        addresses.push(self.incarnations.former_address.clone());
        let (addresses, began) = (self.addresses(addresses), Instant::now());
        let (objections, answering) = loop {
            let replies = join_all(addresses.iter().map(|address| self.greet(address))).await;
            let answering = Vec::from_iter(
                addresses
                    .iter()
                    .zip(&replies)
                    .filter_map(|(address, reply)| reply.as_ref().and(Some(address))),
            );
            let mut objections: Vec<(u64, GreetReply)> = replies.into_iter().flatten().collect();
            objections.retain(|(_, reply)| *reply != GreetReply::default());
            if objections.is_empty() || began.elapsed() >= REFUSED_AFTER {
                break (objections, answering);
            }
            if objections.iter().all(|(_, reply)| reply.original.is_empty() && !reply.diverged) {
                for (witness, reply) in &objections {
                    self.give_up(*witness, &reply.rebuild).await?;
                }
            }
            sleep(RETRY_AFTER).await;
        };
        if let Some((_, reply)) = objections.iter().find(|(_, reply)| !reply.original.is_empty()) {
            return Err(self.record_copy(&reply.original).await);
        }
        if let Some((witness, _)) = objections.iter().find(|(_, reply)| reply.diverged) {
            let incarnations = self.incarnations.clone();
            let forget = move || Ok(incarnations.forget_start());
            if !Mutant::RefusalWearsOff.is_on()
                && let Err(error) = blocking("forgetting a refused start", forget).await?
            {
                tracing::warn!(%error, "cannot undo the record of this start");
            }
            return Err(NodeError::Diverged { path: self.config.data.clone(), witness: *witness });
        }
        for (witness, reply) in &objections {
            self.give_up(*witness, &reply.rebuild).await?;
        }
        self.has_started.store(true, Ordering::Relaxed);
        // Only now do they remember this incarnation, and accept its calls.
        join_all(answering.into_iter().map(|address| self.greet(address))).await;
        Ok(())
    }

    /// Waits until this server must exit, because its peers have admitted another one in its place.
    pub async fn await_replaced(&self) -> NodeError {
        self.record_copy(self.replaced_by.wait().await).await
    }

    async fn record_copy(&self, original: &str) -> NodeError {
        let path = self.config.data.clone();
        if let Err(error) = tokio::fs::write(path.join(REFUSED_FILE), original).await {
            tracing::error!(%error, "cannot record that this data directory is a copy");
        }
        NodeError::Copy { path, node: self.config.node_id, original: original.to_owned() }
    }

    /// Keeps greeting.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let (mut asked, mut calls, this) = (BTreeSet::new(), FuturesUnordered::new(), &*self);
        let mut verdicts = BTreeMap::new();
        loop {
            let (state, addresses) = (self.view.meta_state(), self.addresses(Vec::new()));
            self.incarnations.peers.write().known.retain(|node, _| !state.removed_nodes.contains(node));
            self.incarnations.peers.write().forget_replaced(|replica| is_placed(&state, replica));
            verdicts.retain(|address, _| addresses.contains(address));
            if let Some(original) = replacement(verdicts.values().flatten()) {
                let _ = self.replaced_by.set(original);
            }
            for address in addresses.into_iter().filter(|it| asked.insert(it.clone())) {
                calls.push(async move {
                    let verdict = this.greet(&address).await;
                    if let Some((witness, reply)) = &verdict
                        && let Err(error) = this.give_up(*witness, &reply.rebuild).await
                    {
                        tracing::error!(%error, "cannot quarantine a rolled-back replica; retrying");
                    }
                    (address, verdict)
                });
            }
            let pause = async {
                sleep(RETRY_AFTER).await;
                let _ = timeout(GREET_EVERY - RETRY_AFTER, self.incarnations.met_stranger.notified()).await;
            };
            let mut pause = std::pin::pin!(pause);
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = &mut pause => break,
                    Some((address, verdict)) = calls.next() => {
                        asked.remove(&address);
                        verdicts.insert(address, verdict);
                    }
                }
            }
        }
    }

    /// Stores this node's progress and what it knows of its peers, every second and at `stop`.
    pub(super) async fn keep_saved(self: Arc<Self>, stop: CancellationToken) {
        let (mut written, mut is_stopping) = (0, false);
        loop {
            let before = std::mem::replace(&mut written, self.storage.log.stats().written_bytes);
            self.save(written != before, is_stopping).await;
            if is_stopping {
                return;
            }
            is_stopping = !sleep_unless(&stop, GREET_EVERY).await;
        }
    }

    async fn save(&self, has_written: bool, is_stopping: bool) {
        let (incarnations, address) = (self.incarnations.clone(), self.config.advertise.clone());
        let save = move || incarnations.save(&address, has_written, is_stopping);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
            tracing::debug!(%error, "cannot store the node's progress; retrying");
        }
    }

    /// Answers a greeting.
    pub async fn answer(&self, other: &Greeting) -> GreetReply {
        let verdict = self.judge(other).await;
        GreetReply { greeting: Some(self.greeting()), ..verdict }
    }

    /// Every address at which a peer may be.
    fn addresses(&self, mut all: Vec<String>) -> BTreeSet<String> {
        all.extend(self.config.peers.iter().cloned());
        all.extend(self.view.meta_state().nodes.iter().map(|node| node.address.clone()));
        all.extend(self.incarnations.peers.read().known.values().map(|peer| peer.greeting.address.clone()));
        let has_cluster = self.incarnations.cluster_id.get().is_some();
        all.into_iter().filter(|it| has_cluster && !it.is_empty() && *it != self.config.advertise).collect()
    }

    fn greeting(&self) -> Greeting {
        // A replica that was given up counts until it has stopped voting.
        let registry = self.raft_host.registry().ok();
        let open = |group| registry.as_ref()?.group(group).map(|raft| raft.replica());
        let intact =
            self.identity.listed().into_iter().filter(|it| !it.damaged || open(it.group) == Some(it.replica));
        let replicas = intact.map(|listed| IntactReplica {
            group: listed.group,
            replica: listed.replica,
            found_index: self.found.get(&listed.replica).copied(),
            voters: self
                .replicas
                .raft(listed.group)
                .filter(|raft| raft.votes())
                .map_or(0, |raft| raft.members().voters.len() as u32),
        });
        Greeting {
            node: self.config.node_id,
            address: self.config.advertise.clone(),
            incarnations: self.incarnations.own(),
            replicas: replicas.collect(),
            starting: !self.has_started.load(Ordering::Relaxed),
            recovery_epoch: Some(self.identity.given_up().len() as u64),
        }
    }

    /// Returns the node at `address` and its verdict, if it is to be believed.
    async fn greet(&self, address: &str) -> Option<(u64, GreetReply)> {
        let mut client = self.peers.node(address).ok()?;
        let mut reply = timeout(GREET_WITHIN, client.greet(self.greeting())).await.ok()?.ok()?.into_inner();
        let (other, admitted) = (reply.greeting.take()?, GreetReply::default());
        let is_believed = !self.is_removed(other.node) && self.judge(&other).await == admitted;
        let is_informed =
            other.recovery_epoch.is_none_or(|epoch| epoch >= self.identity.given_up().len() as u64);
        (is_believed && is_informed).then_some((other.node, reply))
    }

    fn is_removed(&self, node: u64) -> bool {
        self.view.meta_state().removed_nodes.contains(&node)
    }

    async fn judge(&self, other: &Greeting) -> GreetReply {
        let (node, id, peers) = (other.node, running(other).id, &self.incarnations.peers);
        let copy_of = |original| {
            peers.write().report(Kind::Copy, other, 0);
            GreetReply { original, ..GreetReply::default() }
        };
        let refuses_copies = !Mutant::CopyAdmitted.is_on();
        if node == self.config.node_id {
            let is_copy =
                id != self.incarnations.id && self.has_started.load(Ordering::Relaxed) && refuses_copies;
            return if is_copy { copy_of(self.config.advertise.clone()) } else { GreetReply::default() };
        }
        if self.is_removed(node) {
            return GreetReply::default();
        }
        let remembered = || {
            let peers = peers.read();
            let peer = peers.known.get(&node)?;
            Some((running(&peer.greeting).id, peer.greeting.address.clone(), peer.greeted_at))
        };
        let registered = || {
            let state = self.view.meta_state();
            state.nodes.iter().find(|it| it.id == node).map(|it| (0, it.address.clone(), None))
        };
        let _one_at_a_time = self.judging.lock(&node).await;
        let replaced = remembered().or_else(registered).filter(|(known, ..)| *known != id);
        let acknowledged = if replaced.is_some() { self.acknowledged() } else { BTreeMap::new() };
        if let Some((_, address, greeted_at)) = replaced.filter(|_| refuses_copies) {
            // A server with the only replica of a shard is not told to exit, and gets its place back when it is free.
            let state = self.view.meta_state();
            let is_needed = peers.read().only_there(other).any(|replica| is_placed(&state, replica));
            if !is_needed && peers.read().is_replaced(other) && !Mutant::ReplacedServerStays.is_on() {
                return copy_of(address);
            }
            match self.peers.brief_status_of(&address, ASK_WITHIN).await {
                Ok(there)
                    if there.node == node
                        && there.cluster_id == self.identity.cluster_id()
                        && there.incarnation != id =>
                {
                    let refusal = copy_of(address);
                    return if is_needed { undecided() } else { refusal };
                }
                Err(_) if greeted_at.is_some_and(|at| at.elapsed() < SILENT_AFTER) => return undecided(),
                _ => {}
            }
        }
        let given_up = self.identity.given_up();
        let lost = self.identity.listed().into_iter().filter(|listed| given_up.contains(&listed.replica));
        let recovered = lost.map(|listed| listed.group).collect();
        let witness = Witness { replicas: self.greeting().replicas, acknowledged, given_up, recovered };
        let is_rolled_back = || peers.read().known.get(&node).is_some_and(|peer| peer.is_rolled_back);
        let was_rolled_back = is_rolled_back();
        let verdict = peers.write().judge(other, &witness);
        let rebuilt = other.replicas.iter().filter(|it| verdict.rebuild.contains(&it.replica));
        let led = rebuilt.filter(|it| witness.acknowledged.contains_key(&it.replica));
        led.filter_map(|it| self.replicas.raft(it.group)).for_each(|raft| raft.count_forgotten());
        if is_rolled_back() && !was_rolled_back {
            // A crash of this node must not lift the refusal.
            let _ = timeout(ASK_WITHIN, self.save(false, false)).await;
        }
        verdict
    }

    /// By follower of the groups that this node leads, the last committed entry that it has acknowledged.
    fn acknowledged(&self) -> BTreeMap<u64, u64> {
        let groups = self.identity.listed().into_iter().filter_map(|listed| self.replicas.raft(listed.group));
        let followers = groups.map(|raft| raft.status()).flat_map(|status| {
            let matched = status.replicated.into_iter();
            matched.filter_map(move |(replica, index)| Some((replica, index.min(status.committed)?)))
        });
        followers.collect()
    }

    async fn give_up(&self, witness: u64, replicas: &[u64]) -> Result<(), NodeError> {
        for listed in
            self.identity.listed().into_iter().filter(|it| !it.damaged && replicas.contains(&it.replica))
        {
            let reason = format!("its disk was rolled back: node {witness} remembers a later state");
            self.manager.lose_rolled_back(listed, reason).await?;
        }
        Ok(())
    }
}

fn undecided() -> GreetReply {
    GreetReply { undecided: true, ..GreetReply::default() }
}

fn is_placed(state: &MetaState, replica: &IntactReplica) -> bool {
    !is_gone(state, replica.group) && !gave_away(state, replica.group, replica.replica)
}

/// The address of this server's replacement, if more peers refuse it as a copy than admit it. Where the peers disagree
/// about two servers, this makes only one of them exit.
fn replacement<'a>(verdicts: impl Iterator<Item = &'a (u64, GreetReply)>) -> Option<String> {
    let by_node: BTreeMap<u64, &GreetReply> = verdicts.map(|(node, reply)| (*node, reply)).collect();
    let admitted = by_node.values().filter(|reply| ***reply == GreetReply::default()).count();
    let mut originals = by_node.values().map(|reply| &reply.original).filter(|it| !it.is_empty());
    originals.nth(admitted).filter(|_| !Mutant::ReplacedServerStays.is_on()).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_server_exits_only_if_most_peers_that_answer_refuse_it() {
        let exits = |originals: &[&str]| {
            let reply =
                |original: &&str| GreetReply { original: (*original).into(), ..GreetReply::default() };
            replacement(Vec::from_iter((1..).zip(originals.iter().map(reply))).iter()).is_some()
        };
        assert!(exits(&["b"]) && exits(&["b", "", "b"]));
        assert!(!exits(&[]) && !exits(&["b", ""]) && !exits(&["", "b", ""]));
    }
}
