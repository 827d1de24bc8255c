//! Sends a step to all shard leaders, with one call per node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_meta::decisions::sum_for;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_node::replica::{MetaView, RaftHost};
use evershard_proto::v1::relay_step_request::Action;
use evershard_proto::v1::{
    ErrorKind, MetaState, RelayStepReply, RelayStepRequest, StepDecision, WorkerManifest,
};
use evershard_raft::Peer;
use futures_util::future::try_join_all;
use prost::Message;

/// How often a slow call checks whether its shards have other leaders.
const RECHECK: Duration = Duration::from_millis(50);

/// Calls the shard leaders on behalf of workers.
#[derive(new)]
pub(crate) struct StepRelay {
    raft_host: Arc<RaftHost>,
    view: Arc<MetaView>,
}

impl StepRelay {
    /// Verifies that the shards of `state` have all parts of `workers`, and has them carry out `action`. Returns their merged
    /// replies once all have completed it.
    pub(super) async fn send(
        &self,
        state: &MetaState,
        step: u64,
        workers: &[&WorkerManifest],
        action: Option<&Action>,
    ) -> Result<Option<RelayStepReply>, RequestError> {
        let moved = || unavailable("a shard's leader changed");
        let leaders = self.view.leaders();
        let mut requests: BTreeMap<u64, RelayStepRequest> = BTreeMap::new();
        let mut nodes = HashMap::new();
        for shard in serving(state) {
            let node = *leaders.get(&shard.group).ok_or_else(moved)?;
            nodes.insert(shard.group, node);
            let request = requests.entry(node).or_insert_with(|| RelayStepRequest {
                step,
                groups: Vec::new(),
                workers: workers
                    .iter()
                    .map(|one| WorkerManifest { worker: one.worker, manifest: None })
                    .collect(),
                action: match action {
                    Some(Action::Commit(all)) => Some(Action::Commit(StepDecision {
                        sums: Vec::new(),
                        span: all.span.clone(),
                        ..*all
                    })),
                    other => other.cloned(),
                },
            });
            request.groups.push(shard.group);
            if let (Some(Action::Commit(own)), Some(Action::Commit(all))) = (&mut request.action, action) {
                own.sums.extend(sum_for(all, shard.range_start).cloned());
            }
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
        let mut calls =
            std::pin::pin!(try_join_all(requests.into_iter().map(|(node, request)| async move {
                let node = state.nodes.iter().find(|known| known.id == node).ok_or_else(moved)?;
                self.call(Peer { node: node.id, address: node.address.clone() }, &request).await
            })));
        loop {
            if let Ok(replies) = tokio::time::timeout(RECHECK, &mut calls).await {
                let mut all = RelayStepReply::default();
                for reply in replies? {
                    all.applied.extend(reply.applied);
                    all.sums.extend(reply.sums);
                }
                return Ok((all.applied.len() == nodes.len()).then_some(all));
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
        let kind = ErrorKind::try_from(reply.kind).unwrap_or_default();
        if reply.error.is_empty() { Ok(reply) } else { Err(RequestError::new(kind, reply.error)) }
    }
}

fn unavailable(reason: impl ToString) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, reason.to_string())
}
