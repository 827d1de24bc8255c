//! Verifies, prepares or applies a BSP step on this node's shards, when the meta leader relays it.

use std::sync::Arc;

use bytes::Bytes;
use derive_new::new;
use evershard_node::error::RequestError;
use evershard_proto::limits::{SHARDS_MAX, WORKERS_MAX};
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::relay_step_request::Action;
use evershard_proto::v1::{ErrorKind, PrepareStep, RelayStepReply, RelayStepRequest, ShardSum, StepRequest};
use evershard_raft::CallHandler;
use evershard_storage::mutants::Mutant;
use futures_util::future::{BoxFuture, try_join_all};
use prost::Message;

use super::decided_step::{DecidedSteps, lacks_parts};
use super::step::StepHandler;
use crate::access::{Fairness, Tenant};

/// How long one call waits for a step to be applied.
const WAIT_MS: u32 = 500;

#[derive(new)]
pub(super) struct RelayedSteps {
    handler: StepHandler,
    fairness: Arc<Fairness>,
}

impl RelayedSteps {
    async fn relay(&self, request: Bytes) -> Result<RelayStepReply, RequestError> {
        let request = RelayStepRequest::decode(request)
            .map_err(|error| RequestError::new(ErrorKind::Invalid, error.to_string()))?;
        if request.groups.len() > SHARDS_MAX as usize || request.workers.len() > WORKERS_MAX as usize {
            return Err(RequestError::new(ErrorKind::TooLarge, "too many groups or workers"));
        }
        if let Some(Action::Prepare(PrepareStep { proposal: Some(proposal), .. })) = &request.action {
            self.fairness.note_step(|| self.scope_of(proposal.job), false);
        }
        let answers =
            try_join_all(request.groups.iter().map(|group| self.relay_to(*group, &request))).await?;
        if let Some(Action::Commit(decision)) = &request.action {
            self.fairness.note_step(|| self.scope_of(decision.job), true);
        }
        let mut reply = RelayStepReply::default();
        for (group, answer) in request.groups.iter().zip(answers) {
            let Some((index, sum)) = answer else { continue };
            reply.applied.insert(*group, index);
            reply.sums.extend(sum);
        }
        Ok(reply)
    }

    fn scope_of(&self, job: u64) -> Option<Scope> {
        let state = (self.handler.writes.known)();
        let definition = state.jobs.numbered(job)?.definition.as_ref()?;
        split(&definition.name).0.parse().ok()
    }

    /// Returns the group's log index if it has completed the action, and its sum if that belongs in the decision.
    async fn relay_to(
        &self,
        group: u64,
        request: &RelayStepRequest,
    ) -> Result<Option<(u64, Option<ShardSum>)>, RequestError> {
        if let Some(index) = self.tell_manifests(group, request).await? {
            return Ok(Some((index, None)));
        }
        let steps = DecidedSteps::new(&self.handler, group);
        match &request.action {
            None | Some(Action::Publication(_)) => Ok(None),
            Some(Action::Check(proposal)) => steps.check(proposal).map(|()| None),
            Some(Action::Prepare(prepare)) => steps.prepare(prepare).await,
            Some(Action::Commit(decision)) => Ok(steps.commit(decision).await?.map(|index| (index, None))),
        }
    }

    /// Does what each worker would do with a `StepRequest`. Returns the group's log index if it has applied the step.
    async fn tell_manifests(
        &self,
        group: u64,
        request: &RelayStepRequest,
    ) -> Result<Option<u64>, RequestError> {
        let publication = match &request.action {
            Some(Action::Publication(publication)) => Some(publication),
            _ => None,
        };
        for one in &request.workers {
            tokio::task::consume_budget().await;
            let parts = one.manifest.iter().flat_map(|parts| {
                let from = parts.groups.partition_point(|other| *other < group);
                let count = parts.groups[from..].iter().take_while(|other| **other == group).count();
                parts.checksums.iter().skip(from).take(count).copied()
            });
            let step = StepRequest {
                group,
                worker: one.worker,
                step: request.step,
                parts: parts.collect(),
                publication: publication.cloned(),
                wait_ms: WAIT_MS,
            };
            let reply = self.handler.step(&Tenant::default(), step).await?;
            if reply.applied {
                return Ok(Some(reply.applied_index));
            }
            let lacks_own = !reply.missing.is_empty() && !Mutant::PublishUnverified.is_on();
            if lacks_own || (publication.is_some() && !reply.under_way) {
                return Err(lacks_parts(group));
            }
        }
        Ok(None)
    }
}

impl CallHandler for RelayedSteps {
    fn call(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async {
            // The kind keeps the text from being empty, which would mean success.
            let failed = |error: RequestError| RelayStepReply {
                error: format!("{:?}: {error}", error.kind()),
                kind: error.kind().into(),
                ..Default::default()
            };
            self.relay(request).await.unwrap_or_else(failed).encode_to_vec().into()
        })
    }
}
