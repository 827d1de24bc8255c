//! A shard leader's side of a decided BSP step: prepare, then commit. See `meta::decisions` for the protocol.
//!
//! A call returns `None` if its work takes longer than it may wait, and the meta leader then repeats it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_meta::decisions::sum_for;
use evershard_model::{KeyRange, StepAttempt};
use evershard_node::replica::ShardReplica;
use evershard_proto::push_body::{PushBody, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::step_entry::StepEntry;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{
    EndSpan, ErrorKind, PrepareStep, PreparedEntry, ShardSum, StepDecision, StepPublication,
};
use evershard_shard::ingest::StepPart;

use super::step::StepHandler;
use super::summed::{LOOK_EVERY, PARTS_AT_ONCE, Summed, attempt, propose_all};
use super::write_access::leading;
use super::{RequestError, hold, span_parts};

/// Well within the deadline of a call between nodes.
const WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) fn lacks_parts(group: u64) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, format!("group {group} lacks parts of the step"))
}

fn has_applied(replica: &ShardReplica, job: u64, step: u64) -> bool {
    replica.machine.step_progress(job).is_some_and(|known| known.has(step))
}

fn check_free(replica: &ShardReplica, part: &[u8]) -> Result<(), RequestError> {
    if replica.machine.holds().is_empty() {
        return Ok(());
    }
    // Apply answers for a part that does not parse.
    PushBody::parse_step(part).map_or(Ok(()), |body| hold::check_free(replica, &body))
}

/// One shard that this node leads.
#[derive(new)]
pub(super) struct DecidedSteps<'a> {
    handler: &'a StepHandler,
    group: u64,
}

impl DecidedSteps<'_> {
    /// Fails unless the step could be prepared.
    pub(super) fn check(&self, proposal: &StepPublication) -> Result<(), RequestError> {
        let (replica, term) = leading(&self.handler.replicas, self.group)?;
        if replica.steps.has_all(term, proposal) || has_applied(&replica, proposal.job, proposal.step) {
            return self.handler.writes.push_gate.check(self.group);
        }
        Err(lacks_parts(self.group))
    }

    /// Sums the step. Returns the shard's log index, and the sum unless the shard has logged it.
    pub(super) async fn prepare(
        &self,
        request: &PrepareStep,
    ) -> Result<Option<(u64, Option<ShardSum>)>, RequestError> {
        let Some(proposal) = &request.proposal else {
            return Err(RequestError::new(ErrorKind::Invalid, "there is no step to prepare"));
        };
        let (job, step, until) = (proposal.job, proposal.step, Instant::now() + WAIT_MAX);
        while Instant::now() < until {
            let (replica, term) = leading(&self.handler.replicas, self.group)?;
            let mut changes = replica.steps.watch();
            let is_busy = replica.steps.is_given_away(term, job, step);
            let prepared = replica.steps.prepared(term, job, StepAttempt { ballot: request.ballot, step });
            if prepared.is_some() || has_applied(&replica, job, step) {
                let KeyRange { start: first_key, end: last_key } = replica.machine.rows().scope().range;
                let sum = prepared.flatten().map(|body| ShardSum { first_key, last_key, body });
                return Ok(Some((replica.reader.applied(), sum)));
            }
            if !is_busy {
                self.handler.writes.push_gate.check(self.group)?;
                if let Some(why) = replica.steps.failure(term, job, step) {
                    return Err(RequestError::new(ErrorKind::Internal, why).in_group(self.group));
                }
                let parts =
                    replica.steps.take_parts(term, proposal).ok_or_else(|| lacks_parts(self.group))?;
                let preparing = prepare_parts(self.handler.clone(), replica, term, request.clone(), parts);
                // The work outlives this call.
                self.handler.tasks.spawn(preparing);
            }
            let _ = tokio::time::timeout(LOOK_EVERY, changes.changed()).await;
        }
        Ok(None)
    }

    /// Applies a decided step. Returns a log index that includes it.
    pub(super) async fn commit(&self, decision: &StepDecision) -> Result<Option<u64>, RequestError> {
        let (replica, term) = leading(&self.handler.replicas, self.group)?;
        let committing = async {
            while !has_applied(&replica, decision.job, decision.step) {
                self.handler.writes.push_gate.check(self.group)?;
                match replica.confirm_refusal(term, self.next_entries(&replica, decision)).await {
                    // A decided step cannot be refused, so it waits until its tables are no longer held.
                    Err(error) if error.kind() == ErrorKind::Exhausted => {
                        tokio::time::sleep(LOOK_EVERY).await
                    }
                    entries => drop(propose_all(&replica, entries?).await?),
                }
            }
            replica.steps.finish(term, decision.job, decision.step, Ok(()));
            Ok(replica.reader.applied())
        };
        tokio::time::timeout(WAIT_MAX, committing).await.ok().transpose()
    }

    fn next_entries(
        &self,
        replica: &ShardReplica,
        decision: &StepDecision,
    ) -> Result<Vec<Bytes>, RequestError> {
        let StepDecision { job, step, ballot, .. } = *decision;
        let internal = |what: String| RequestError::new(ErrorKind::Internal, what).in_group(self.group);
        let KeyRange { start, end } = replica.machine.rows().scope().range;
        let (known, prepared) = {
            let steps = &replica.machine.lock_state().metadata.steps;
            let prepared = steps.prepared_parts(job, StepAttempt { ballot, step }).map(<[Bytes]>::to_vec);
            (steps.progress(job).unwrap_or_default(), prepared)
        };
        if known.has(step) {
            return Ok(Vec::new());
        }
        let (first, of) = known.begun(step).unwrap_or((0, 1));
        if let Some(sum) = sum_for(decision, start).filter(|_| of == 1) {
            let body = if (sum.first_key, sum.last_key) == (start, end) {
                sum.body.clone()
            } else {
                let parent = PushBody::parse_step(&sum.body).map_err(|error| internal(error.to_string()))?;
                parent.rows_in(&(start..=end)).finish(0, 1, step)
            };
            check_free(replica, &body)?;
            return Ok(vec![ShardCommand::Step { job, step, part: 0, of, body }.encode()]);
        }
        if let Some(parts) = prepared {
            let mut entries = Vec::new();
            for (part, body) in (0..).zip(&parts).skip(first as usize).take(PARTS_AT_ONCE as usize) {
                check_free(replica, body)?;
                let action = match &decision.span {
                    Some(span) if part as usize + 1 == parts.len() => {
                        Action::EndSpan(EndSpan { part, span: Some(span.clone()) })
                    }
                    _ => Action::Commit(part),
                };
                entries.push(
                    ShardCommand::Prepared(PreparedEntry { job, step, ballot, action: Some(action) })
                        .encode(),
                );
            }
            return Ok(entries);
        }
        if self.handler.recovery.get() == 0 {
            return Err(internal(format!(
                "step {step} of job {job} is decided, but this replica does not have its summed gradients"
            )));
        }
        tracing::warn!(
            group = self.group,
            job,
            step,
            "an unsafe recovery has lost this shard's sum of a step"
        );
        let body = PushBodyBuilder::new(0).finish(0, 1, step);
        Ok(vec![ShardCommand::Step { job, step, part: first, of, body }.encode()])
    }
}

async fn prepare_parts(
    handler: StepHandler,
    replica: Arc<ShardReplica>,
    term: u64,
    request: PrepareStep,
    parts: Vec<Vec<StepPart>>,
) {
    let (proposal, ballot) = (request.proposal.unwrap_or_default(), request.ballot);
    let (job, step) = (proposal.job, proposal.step);
    let preparing = async {
        if request.is_span {
            let attempt = (job, StepAttempt { ballot, step });
            return span_parts::prepare(&handler.read_pool, &replica, attempt, parts).await.map(|()| None);
        }
        let summed = Summed::of(&handler.read_pool, &replica, &proposal, parts).await?;
        // Only after an unsafe recovery of the meta group is a step prepared that is partly applied.
        let begun = replica.machine.step_progress(job).and_then(|known| known.begun(step));
        let whole = summed.whole(request.inline_bytes as usize).filter(|_| begun.is_none());
        if whole.is_none() {
            let of = begun.map_or(summed.parts, |(_, of)| of);
            let entry = StepEntry { job, step, ballot: Some(ballot) };
            if !summed.propose(0..of, entry).await? {
                return Err(RequestError::new(ErrorKind::Unavailable, "a later attempt has begun"));
            }
        }
        summed.note_non_finite();
        Ok(whole)
    };
    if let Some(whole) = attempt(&handler.stop, &replica, term, &proposal, preparing).await {
        replica.steps.set_prepared(term, job, StepAttempt { ballot, step }, whole);
    }
}
