//! The parameter handler: pulls and pushes, one by one or many on one stream.
//!
//! A push walks: the group's replica here -> is it the leader, and serving, with room on its disk? -> the body's checksum and lengths -> the
//! schemas -> the order of its session -> the log -> the answer of apply. Before all that, it waits if the shard is busy.
//!
//! Invariants:
//! - nothing is proposed that was not checked whole;
//! - the pushes of one stream to one shard enter the log in the order they came (`push_order.rs`);
//! - a refused request leaves nothing behind.
//!
//! Not here: the stream itself (`exchange.rs`), reading rows (`pull.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_model::PushOutcome;
use evershard_node::replica::{Replicas, ShardReplica};
use evershard_proto::push_body::{PUSH_VERSION_RECORDS, PushBody, PushBodyError, checksum_with_header};
use evershard_proto::v1::parameter_service_server::ParameterService;
use evershard_proto::v1::{
    ContributeRequest, ErrorKind, ExchangeRequest, NonFiniteReport, NonFiniteReportReply, PullReply,
    PullRequest, PushPullReply, PushPullRequest, PushReply, PushRequest,
};
use evershard_raft::Answer;
use evershard_shard::apply::{PushRefusal, validate_push_except};
use evershard_shard::ingest::OutOfOrder;
use evershard_storage::mutants::Mutant;
use evershard_telemetry::metric_definitions as metric;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Request, Response, Status, Streaming};

use super::non_finite::{self, note_refusal, source_of};
use super::push_order::Place;
use super::replies::Replies;
use super::write_access::{self, leading};
use super::{ClientBudget, Puller, ReadConsistency, ReadPool, RequestError, WriteAccess, hold};
use crate::access::{Audit, Tenant};
use crate::service_macro::service;

/// For room on a busy shard. Shorter than a client's default attempt, after which the push would be sent again.
const ROOM_WITHIN: Duration = Duration::from_secs(2);
/// For a push in the log to be applied, which without a quorum may take for ever. Its client has asked again long since, and what it holds
/// of the bounds is wanted by others.
const ANSWER_WITHIN: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_mins(1) };

/// The parameter service of a node. Cheap to clone.
#[derive(Clone, new)]
pub(crate) struct ParameterHandler {
    pub(super) replicas: Arc<Replicas>,
    pub(super) consistency: ReadConsistency,
    pub(super) writes: WriteAccess,
    pub(super) budget: ClientBudget,
    pub(super) puller: Puller,
    /// For what must be read from disk.
    pub(super) cold_pool: Arc<ReadPool>,
    /// Of the call that this clone serves.
    #[new(default)]
    pub(super) tenant: Tenant,
}

/// A push on its way into the log.
struct BegunPush {
    /// The answer to come and the session, or a refusal that has yet to be confirmed.
    proposed: Result<(Answer, u64), RequestError>,
    replica: Arc<ShardReplica>,
    term: u64,
    since: Instant,
    audits: Vec<Audit>,
    room: Option<OwnedSemaphorePermit>,
}

impl ParameterHandler {
    /// Applies a push once its place is reached.
    pub(super) async fn push_in_order(
        &self,
        request: PushRequest,
        place: Place,
    ) -> Result<PushReply, RequestError> {
        Self::finish_push(self.begin_push(request, place).await?).await
    }

    /// Waits for its place and for room, checks the push, and hands it to the log.
    async fn begin_push(&self, request: PushRequest, mut place: Place) -> Result<BegunPush, RequestError> {
        metrics::counter!(metric::PUSH_BYTES_TOTAL).increment(request.body.len() as u64);
        let (since, bytes) = (Instant::now(), request.body.len());
        let leader = || leading(&self.replicas, request.group).inspect_err(|_| count_push("refused"));
        let waiting = place.is_behind().then(|| self.budget.admit_waiting(bytes));
        place.reached().await;
        let (mut replica, mut term) = leader()?;
        let mut room = replica.push_room.take_now(bytes);
        if room.is_none()
            && let Some(_waiting) = waiting.unwrap_or_else(|| self.budget.admit_waiting(bytes))
        {
            // Without room it is tried all the same, and refused if the log is full too.
            room = replica.push_room.take(bytes, since + ROOM_WITHIN).await;
            (replica, term) = leader()?;
        }
        let mut audits = Vec::new();
        let proposed =
            self.propose_push(&replica, term, &request, &mut audits).inspect_err(|_| count_push("refused"));
        Ok(BegunPush { proposed, replica, term, since, audits, room })
    }

    fn propose_push(
        &self,
        replica: &ShardReplica,
        term: u64,
        request: &PushRequest,
        audits: &mut Vec<Audit>,
    ) -> Result<(Answer, u64), RequestError> {
        let group = request.group;
        self.writes
            .push_gate
            .check(group)
            .or_else(|shut| write_access::frees_space(&request.body).then_some(()).ok_or(shut))?;
        let known = (self.writes.known)();
        let body = checked(replica, &request.body, None, |body| {
            *audits = write_access::audit_clears(&self.tenant, replica, body);
            self.tenant.check_session(body.session)?;
            write_access::check_not_replaced(&known, body)?;
            self.writes.check_tables(&self.tenant, replica, body)
        })?;
        hold::check_free(replica, &body)?;
        let session = body.session;
        let applied = || replica.machine.last_seq(session);
        if session >= known.next_session && applied() == 0 {
            // Made up, or so new that this node has not heard of it. Taken in, a made-up number would answer for the client
            // that is given it one day. Before the door notes it: another push of it would pass while this one is refused.
            let what = format!("session {session} is not known here yet: sessions are opened by OpenSession");
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
        }
        let is_open = || known.sessions.numbered(session).is_some();
        if !is_open() && applied() == 0 {
            let what =
                format!("session {session} has ended, or is of another cluster or a rolled-back history");
            return Err(RequestError::new(ErrorKind::SessionExpired, what).in_group(group));
        }
        if let Err(refused) = replica.sequences.admit(term, session, body.seq, applied) {
            // An expired session has no next number: it is refused by name.
            if let Some(outcome) = replica.machine.recorded_outcome(session, body.seq) {
                return Err(outcome_reply(group, outcome)
                    .err()
                    .unwrap_or_else(|| out_of_order(group, refused)));
            }
            return Err(out_of_order(group, refused));
        }
        match replica.raft.propose_from(session, request.body.clone(), checksum_with_header(&request.body)) {
            Ok(answer) => Ok((answer, session)),
            Err(error) => {
                replica.sequences.retract(term, session);
                Err(RequestError::from_propose(group, &error))
            }
        }
    }

    /// Waits for what became of a begun push.
    async fn finish_push(mut begun: BegunPush) -> Result<PushReply, RequestError> {
        let audits = std::mem::take(&mut begun.audits);
        let reply = Self::await_push(begun).await;
        for audit in audits {
            audit.ended(reply.clone().map_or_else(|error| Status::from(error).code(), |_| tonic::Code::Ok));
        }
        reply
    }

    async fn await_push(begun: BegunPush) -> Result<PushReply, RequestError> {
        let BegunPush { proposed, replica, term, since, room: _room, .. } = begun;
        let (answer, session) = replica.confirm_refusal(term, proposed).await?;
        let group = replica.listed.group;
        let Ok(answered) = tokio::time::timeout(ANSWER_WITHIN, answer).await else {
            count_push("failed");
            // It is in the log still, and keeps its place at the door.
            let what = format!(
                "group {group} did not apply the push within {ANSWER_WITHIN:?}; it may still be applied"
            );
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
        };
        let answer = answered.map_err(|error| {
            count_push("failed");
            replica.sequences.retract(term, session);
            RequestError::from_propose(group, &error)
        })?;
        let outcome = PushOutcome::decode(&answer).map_err(|e| {
            RequestError::new(ErrorKind::Internal, format!("group {group}: {e}")).in_group(group)
        })?;
        metrics::histogram!(metric::PUSH_SECONDS).record(since.elapsed().as_secs_f64());
        let applied_index = replica.reader.applied();
        let reply = outcome_reply(group, outcome).map(|PushReply { index, .. }| {
            let (last_seq, last_checksum) =
                if index == 0 { replica.machine.last_push(session) } else { (0, 0) };
            PushReply { index, applied_index, last_seq, last_checksum }
        });
        count_push(match &reply {
            Ok(PushReply { index: 0, .. }) => "replayed",
            Ok(_) => "applied",
            Err(_) => "refused",
        });
        reply
    }

    /// Reads rows before or after a push.
    pub(super) async fn push_pull_in_order(
        &self,
        request: PushPullRequest,
        mut place: Place,
    ) -> Result<PushPullReply, RequestError> {
        let (Some(pull), Some(push)) = (request.pull, request.push) else {
            place.reached().await;
            return Err(RequestError::new(ErrorKind::Invalid, "push_pull needs both a pull and a push"));
        };
        if request.updated {
            let push = Some(self.push_in_order(push, place).await?);
            // An error would tell the client that its push was not applied.
            return Ok(PushPullReply { push, pull: self.puller.pull(&self.tenant, pull).await.ok() });
        }
        place.reached().await;
        let pull = Some(self.puller.pull(&self.tenant, pull).await?);
        Ok(PushPullReply { pull, push: Some(self.push_in_order(push, place).await?) })
    }
}

fn count_push(outcome: &'static str) {
    metrics::counter!(metric::PUSHES_TOTAL, "outcome" => outcome).increment(1);
}

fn outcome_reply(group: u64, outcome: PushOutcome) -> Result<PushReply, RequestError> {
    match (outcome, outcome.detail()) {
        (PushOutcome::Applied { index }, _) => Ok(PushReply { index, ..PushReply::default() }),
        (_, Some(detail)) => Err(RequestError::from(detail).in_group(group)),
        (_, None) => Err(RequestError::new(
            ErrorKind::Internal,
            format!("group {group} returned no outcome for the push"),
        )),
    }
}

/// Everything that can be checked of a push body before it is proposed; `part` is the request that contributes it to a step.
pub(super) fn checked<'a>(
    replica: &ShardReplica,
    bytes: &'a [u8],
    part: Option<&ContributeRequest>,
    admit: impl FnOnce(&PushBody<'_>) -> Result<(), RequestError>,
) -> Result<PushBody<'a>, RequestError> {
    let group = replica.listed.group;
    let body = PushBody::parse(bytes)
        .map_err(|error| RequestError::new(kind_of(&error), error.to_string()).in_group(group))?;
    let is_records = body.version == PUSH_VERSION_RECORDS;
    if is_records && part.is_none() {
        let what = "records are written only by the commit of a span";
        return Err(RequestError::new(ErrorKind::Invalid, what).in_group(group));
    }
    admit(&body).map_err(|error| error.in_group(group))?;
    let refused = |refusal: PushRefusal| {
        note_refusal(replica, source_of(body.session, part.and_then(|part| part.worker.as_ref())), &refusal);
        RequestError::from(refusal.detail()).in_group(group)
    };
    let checked = if is_records || (part.is_some_and(|part| part.resent) && !Mutant::ResendRefused.is_on()) {
        // The leader that accepted it first would have left dropped tables out of the sum. A span has trained them already.
        let is_dropped = |table| replica.machine.lock_state().metadata.dropped.contains_key(&table);
        let rows = replica.machine.rows();
        validate_push_except(&body, &rows.schemas(), &rows.scope(), is_dropped)
    } else {
        replica.machine.check_push(&body)
    };
    checked.map_err(refused)?;
    Ok(body)
}

/// Only damage is worth sending again as it is.
fn kind_of(error: &PushBodyError) -> ErrorKind {
    match error {
        PushBodyError::Checksum { .. } => ErrorKind::Corrupt,
        PushBodyError::Malformed { .. } => ErrorKind::LengthMismatch,
        PushBodyError::TooLarge { .. } => ErrorKind::TooLarge,
        PushBodyError::Unknown { .. } => ErrorKind::Invalid,
    }
}

fn out_of_order(group: u64, refused: OutOfOrder) -> RequestError {
    let mut error = RequestError::new(ErrorKind::OutOfOrder, refused.to_string()).in_group(group);
    error.0.expected_seq = refused.expected;
    error
}

service!(
    impl ParameterService for ParameterHandler {
        type ExchangeStream = Replies;

        async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullReply>, Status> {
            let request = request.into_inner();
            let cost = request.encoded_len() + self.puller.reply_bytes(&request);
            let _admitted = self.budget.admit_call(&self.tenant, cost).await?;
            Ok(Response::new(self.puller.pull(&self.tenant, request).await?))
        }

        async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushReply>, Status> {
            let request = request.into_inner();
            let _admitted = self.budget.admit_call(&self.tenant, request.encoded_len()).await?;
            Ok(Response::new(self.push_in_order(request, Place::default()).await?))
        }

        async fn push_pull(&self, request: Request<PushPullRequest>) -> Result<Response<PushPullReply>, Status> {
            let request = request.into_inner();
            let reply_bytes = request.pull.as_ref().map_or(0, |pull| self.puller.reply_bytes(pull));
            let _admitted = self.budget.admit_call(&self.tenant, request.encoded_len() + reply_bytes).await?;
            Ok(Response::new(self.push_pull_in_order(request, Place::default()).await?))
        }

        async fn report_non_finite(
            &self,
            request: Request<NonFiniteReport>,
        ) -> Result<Response<NonFiniteReportReply>, Status> {
            let request = request.into_inner();
            self.tenant.check_worker(request.worker).and(self.tenant.check_session(request.session))?;
            request.rows.iter().try_for_each(|rows| self.tenant.check_table(rows.table))?;
            let _admitted = self.budget.admit_call(&self.tenant, request.encoded_len()).await?;
            Ok(Response::new(non_finite::note_report(&self.replicas, &request)?))
        }

        /// Required by the generated trait. `ParameterRoutes` serves this path before tonic sees it.
        async fn exchange(
            &self,
            _: Request<Streaming<ExchangeRequest>>,
        ) -> Result<Response<Replies>, Status> {
            Err(Status::internal("an Exchange stream was routed to the handler of unary calls"))
        }
    }
);
