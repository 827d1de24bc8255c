//! Asks the nodes which local states they hold in memory. They store those of stopped workers by themselves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::state::{META_GROUP, find_group};
use evershard_meta::{jobs, local_state};
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::MetaView;
use evershard_proto::v1::{ListMirrorsRequest, MetaState, MirroredCopy};
use futures_util::future::join_all;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A checkpoint waits this long for mirrors, and then marks their jobs as incomplete.
const STORED_WITHIN: Duration = Duration::from_secs(20);

#[derive(new)]
pub struct MirrorFinder {
    view: Arc<MetaView>,
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
}

impl MirrorFinder {
    /// Also returns whether every live node has answered.
    async fn list(&self, state: &MetaState, jobs: &[u64]) -> (Vec<MirroredCopy>, bool) {
        let meta = find_group(state, META_GROUP);
        let mut calls = Vec::new();
        for node in &state.nodes {
            if meta.is_some_and(|meta| meta.replicas.iter().any(|it| it.node == node.id))
                && self.liveness.hears_of(node.id)
            {
                calls.push(self.ask(&node.address, jobs.to_vec()));
            }
        }
        let answers = join_all(calls).await;
        let is_complete = answers.iter().all(Option::is_some);
        (answers.into_iter().flatten().flatten().collect(), is_complete)
    }

    async fn ask(&self, address: &str, jobs: Vec<u64>) -> Option<Vec<MirroredCopy>> {
        let mut node = self.peers.mirrors(address).ok()?;
        let reply = tokio::time::timeout(ANSWER_WITHIN, node.list_mirrors(ListMirrorsRequest { jobs })).await;
        Some(reply.ok()?.ok()?.into_inner().copies)
    }

    /// `Some` while a node may have yet to store a state whose workers are gone. It has that node's last error, if any.
    pub async fn pending(&self, name: &str, rank: u32) -> Option<String> {
        let state = self.view.meta_state();
        let job = jobs::find_job(&state, name).filter(|job| !local_state::can_upload(job, rank))?;
        let clock = local_state::clock_of(job, rank);
        local_state::find(job, rank).filter(|local| !local.clocks.contains(&clock))?;
        let (copies, is_complete) = self.list(&state, &[job.number]).await;
        let failures =
            copies.into_iter().filter(|it| it.rank == rank && it.clock >= clock).map(|it| it.failure);
        failures.min().or((!is_complete).then(String::new))
    }

    /// Waits until no node is storing the current state of one of these jobs, whose workers are gone.
    pub(crate) async fn await_stored(&self, jobs: &[u64]) {
        let deadline = Instant::now() + STORED_WITHIN;
        while Instant::now() < deadline {
            let state = self.view.meta_state();
            let is_due = |copy: &MirroredCopy| {
                let job =
                    state.jobs.numbered(copy.job).filter(|job| !local_state::can_upload(job, copy.rank));
                copy.failure.is_empty()
                    && job.is_some_and(|job| local_state::clock_of(job, copy.rank) == copy.clock)
            };
            if !self.list(&state, jobs).await.0.iter().any(is_due) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether this node says that it holds a copy.
    pub(crate) async fn has_any(&self, state: &MetaState, node: u64) -> bool {
        let jobs =
            Vec::from_iter(state.jobs.iter().filter(|it| !it.local_states.is_empty()).map(|it| it.number));
        let may_have = !jobs.is_empty() && self.liveness.hears_of(node);
        let Some(known) = state.nodes.iter().find(|it| it.id == node && may_have) else { return false };
        self.ask(&known.address, jobs).await.is_some_and(|copies| !copies.is_empty())
    }

    /// Whether nodes hold every state of the job that its table lacks.
    pub async fn covers(&self, job: u64) -> bool {
        let state = self.view.meta_state();
        let Some(job) = state.jobs.numbered(job) else { return false };
        let (mut copies, _) = self.list(&state, &[job.number]).await;
        copies.retain(|copy| !copy.is_upload);
        let is_held =
            |rank| copies.iter().any(|it| it.rank == rank && it.clock >= local_state::clock_of(job, rank));
        !copies.is_empty() && local_state::unsaved(job).all(is_held)
    }
}
