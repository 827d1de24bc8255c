//! Sends a step to all shard leaders, with one call per node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_proto::v1::{ErrorKind, RelayStepReply, RelayStepRequest, StepPublication, WorkerManifest};
use evershard_raft::Peer;
use futures_util::future::try_join_all;
use prost::Message;

use crate::error::RequestError;
use crate::meta::state::serving;
use crate::replica::{MetaView, RaftHost};

/// How often a slow call checks whether its shards have other leaders.
const RECHECK: Duration = Duration::from_millis(50);

/// Calls the shard leaders on behalf of workers.
#[derive(new)]
pub struct StepRelay {
    raft_host: Arc<RaftHost>,
    view: Arc<MetaView>,
}

impl StepRelay {
    /// Verifies that the shards have all parts of `workers`, and applies `publication`. Returns the log index of every
    /// group once all have applied the step.
    pub(super) async fn send(
        &self,
        step: u64,
        workers: &[&WorkerManifest],
        publication: Option<&StepPublication>,
    ) -> Result<Option<HashMap<u64, u64>>, RequestError> {
        let moved = || unavailable("a shard's leader changed");
        let (state, leaders) = (self.view.meta_state(), self.view.leaders());
        let mut requests: BTreeMap<u64, RelayStepRequest> = BTreeMap::new();
        let mut nodes = HashMap::new();
        for shard in serving(&state) {
            let node = *leaders.get(&shard.group).ok_or_else(moved)?;
            nodes.insert(shard.group, node);
            let request = requests.entry(node).or_insert_with(|| RelayStepRequest {
                step,
                groups: Vec::new(),
                workers: workers
                    .iter()
                    .map(|one| WorkerManifest { worker: one.worker, manifest: None })
                    .collect(),
                publication: publication.cloned(),
            });
            request.groups.push(shard.group);
        }
        for (at, worker) in workers.iter().enumerate() {
            for (group, checksum) in
                worker.manifest.iter().flat_map(|parts| parts.groups.iter().zip(&parts.checksums))
            {
                let request = nodes.get(group).and_then(|node| requests.get_mut(node)).ok_or_else(moved)?;
                let manifest = request.workers[at].manifest.get_or_insert_default();
                manifest.groups.push(*group);
                manifest.checksums.push(*checksum);
            }
        }
        let state = &state;
        let mut calls =
            std::pin::pin!(try_join_all(requests.into_iter().map(|(node, request)| async move {
                let node = state.nodes.iter().find(|known| known.id == node).ok_or_else(moved)?;
                self.call(Peer { node: node.id, address: node.address.clone() }, &request).await
            })));
        loop {
            if let Ok(replies) = tokio::time::timeout(RECHECK, &mut calls).await {
                let applied: HashMap<_, _> = replies?.into_iter().flat_map(|reply| reply.applied).collect();
                return Ok((applied.len() == nodes.len()).then_some(applied));
            }
            if self.view.leaders() != leaders {
                return Err(moved());
            }
        }
    }

    async fn call(&self, peer: Peer, request: &RelayStepRequest) -> Result<RelayStepReply, RequestError> {
        let registry = self.raft_host.registry().map_err(unavailable)?;
        let reply = registry.call(peer, request.encode_to_vec().into()).await.map_err(unavailable)?;
        let reply = RelayStepReply::decode(reply).map_err(unavailable)?;
        if reply.error.is_empty() { Ok(reply) } else { Err(unavailable(reply.error)) }
    }
}

fn unavailable(reason: impl ToString) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, reason.to_string())
}
