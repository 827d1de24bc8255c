//! The parameter door: pulls and pushes, one by one or many on one stream.
//!
//! A push walks: the group's replica here -> is it the leader, and serving, with room on its disk? -> the body's checksum and lengths -> the
//! schemas -> the order of its session -> the log -> the answer of apply. A pull walks: the replica -> consistency ->
//! the table -> the disk, for rows that are not in memory.
//!
//! Invariants:
//! - nothing is proposed that was not checked whole;
//! - a push is proposed in [`ParameterDoor::begin_push`], which never waits: pushes of one stream enter the log in the
//!   order they came;
//! - a refused request leaves nothing behind.
//!
//! Not here: the stream itself (`exchange.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::push_body::{
    CLUSTER_VERSION_IDS, PUSH_VERSION_IDS, PUSH_VERSION_REPLACE, PushBody, PushBodyError,
    checksum_with_header,
};
use evershard_proto::shard_command::CLUSTER_VERSION_ELASTIC_JOBS;
use evershard_proto::v1::parameter_service_server::ParameterService;
use evershard_proto::v1::{
    ContributeRequest, ErrorKind, ExchangeRequest, NonFiniteReport, NonFiniteReportReply, PullReply,
    PullRequest, PushPullReply, PushPullRequest, PushReply, PushRequest,
};
use evershard_raft::Answer;
use evershard_storage::mutants::Mutant;
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use super::cold_reads;
use super::consistency::ReadTerms;
use super::non_finite::{self, note_refusal, source_of};
use super::pull_reply::{read_error, read_resident};
use super::replies::Replies;
use super::write_access::{self, leading};
use super::{ClientBudget, ReadConsistency, ReadPool, ReadPoolError, RequestError, WriteAccess};
use crate::api::access::{Audit, Tenant};
use crate::model::PushOutcome;
use crate::node::replica::{Replicas, ShardReplica};
use crate::shard::apply::{PushRefusal, validate_push_except};
use crate::shard::ingest::OutOfOrder;
use crate::shard::read::ColdPull;
use crate::shard::state::Fetched;
use crate::telemetry::metric_definitions as metric;

/// A pull whose reply is at most this long is answered on the runtime's own thread.
const INLINE_PULL_BYTES_MAX: usize = 256 * 1024;
/// For a push in the log to be applied, which without a quorum may take for ever. Its client has asked again long since, and what it holds
/// of the bounds is wanted by others.
const ANSWER_WITHIN: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_secs(60) };

/// The parameter service of a node. Cheap to clone.
#[derive(Clone, new)]
pub(crate) struct ParameterDoor {
    pub(super) replicas: Arc<Replicas>,
    pub(super) consistency: ReadConsistency,
    writes: WriteAccess,
    pub(super) budget: ClientBudget,
    /// For large pulls.
    read_pool: Arc<ReadPool>,
    /// For what must be read from disk.
    pub(super) cold_pool: Arc<ReadPool>,
    /// Of the call that this clone serves.
    #[new(default)]
    pub(super) tenant: Tenant,
}

/// A push on its way into the log.
pub(super) struct BegunPush {
    /// The answer to come and the session, or a refusal that has yet to be confirmed.
    proposed: Result<(Answer, u64), RequestError>,
    replica: Arc<ShardReplica>,
    term: u64,
    since: Instant,
    audits: Vec<Audit>,
}

impl ParameterDoor {
    /// Checks a push and hands it to the log, without waiting.
    pub(super) fn begin_push(&self, request: &PushRequest) -> Result<BegunPush, RequestError> {
        metrics::counter!(metric::PUSH_BYTES_TOTAL).increment(request.body.len() as u64);
        let since = Instant::now();
        let (replica, term) =
            leading(&self.replicas, request.group).inspect_err(|_| count_push("refused"))?;
        let mut audits = Vec::new();
        let proposed =
            self.propose_push(&replica, term, request, &mut audits).inspect_err(|_| count_push("refused"));
        Ok(BegunPush { proposed, replica, term, since, audits })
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
        check_version(group, body.version, known.cluster_version)?;
        let session = body.session;
        let applied = || replica.machine.last_seq(session);
        if session >= known.next_session && applied() == 0 {
            // Made up, or so new that this node has not heard of it. Taken in, a made-up number would answer for the client
            // that is given it one day. Before the door notes it: another push of it would pass while this one is refused.
            let what = format!("session {session} is not known here yet: sessions are opened by OpenSession");
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
        }
        if let Err(refused) = replica.door.admit(term, session, body.seq, applied) {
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
                replica.door.retract(term, session);
                Err(RequestError::from_propose(group, &error))
            }
        }
    }

    /// Waits for what became of a begun push.
    pub(super) async fn finish_push(mut begun: BegunPush) -> Result<PushReply, RequestError> {
        let audits = std::mem::take(&mut begun.audits);
        let reply = Self::await_push(begun).await;
        for audit in audits {
            audit.ended(reply.clone().map_or_else(|error| Status::from(error).code(), |_| tonic::Code::Ok));
        }
        reply
    }

    async fn await_push(begun: BegunPush) -> Result<PushReply, RequestError> {
        let BegunPush { proposed, replica, term, since, .. } = begun;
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
            replica.door.retract(term, session);
            RequestError::from_propose(group, &error)
        })?;
        let outcome = PushOutcome::decode(&answer).map_err(|e| {
            RequestError::new(ErrorKind::Internal, format!("group {group}: {e}")).in_group(group)
        })?;
        metrics::histogram!(metric::PUSH_SECONDS).record(since.elapsed().as_secs_f64());
        let applied_index = replica.reader.applied();
        let reply = outcome_reply(group, outcome).map(|reply| PushReply { applied_index, ..reply });
        count_push(match &reply {
            Ok(PushReply { index: 0, .. }) => "replayed",
            Ok(_) => "applied",
            Err(_) => "refused",
        });
        reply
    }

    /// About how long a pull's reply is.
    pub(super) fn reply_bytes(&self, pull: &PullRequest) -> usize {
        let row_bytes =
            self.replicas.shard(pull.group).ok().and_then(|replica| {
                replica.reader.schema(pull.table).map(|schema| schema.dim() as usize * 4)
            });
        (pull.keys.len() / 8).saturating_mul(row_bytes.unwrap_or(0)).min(PULL_REPLY_BYTES_MAX)
    }

    /// Reads rows.
    pub(super) async fn pull_rows(&self, request: PullRequest) -> Result<PullReply, RequestError> {
        let since = Instant::now();
        let rows = request.keys.len() as u64 / 8;
        let reply = self.pull_unmeasured(request).await;
        let outcome = match &reply {
            Ok(_) => "ok",
            Err(error) if error.kind() == ErrorKind::Internal => "failed",
            Err(_) => "refused",
        };
        metrics::counter!(metric::PULLS_TOTAL, "outcome" => outcome).increment(1);
        metrics::counter!(metric::PULL_ROWS_TOTAL).increment(if reply.is_ok() { rows } else { 0 });
        metrics::histogram!(metric::PULL_SECONDS).record(since.elapsed().as_secs_f64());
        reply
    }

    async fn pull_unmeasured(&self, request: PullRequest) -> Result<PullReply, RequestError> {
        let group = request.group;
        let replica = self.replicas.shard(group)?;
        let terms = ReadTerms::of(&request)?;
        self.consistency.before_read(&self.tenant, &replica, request.table, &terms).await?;
        let row_bytes = replica.reader.schema(request.table).map_or(0, |schema| schema.dim() as usize * 4);
        let lost = |error| ReadPoolError::in_group(error, group);
        let mut read = if request.keys.len() / 8 * row_bytes <= INLINE_PULL_BYTES_MAX {
            read_resident(&replica, &request)?
        } else {
            let replica = Arc::clone(&replica);
            self.read_pool.run(move || read_resident(&replica, &request)).await.map_err(lost)??
        };
        let reply = match read.cold.take() {
            None => read.reply(),
            Some(cold) => {
                // Room and threads of their own: no pull of rows in memory waits for the disk behind this one.
                let room = self.budget.admit_cold(read.rows.len(), group)?;
                metrics::counter!(metric::PULL_COLD_ROWS_TOTAL).increment(cold.len() as u64);
                let finish = move |cold: &ColdPull, fetched: &Fetched| {
                    cold.place(fetched, read.marks.as_mut(), &mut read.rows).map(|()| read.reply())
                };
                cold_reads::read(&self.cold_pool, (cold, room), finish)
                    .await
                    .map_err(lost)?
                    .map_err(|error| read_error(group, &error))?
            }
        };
        self.consistency.after_read(&replica, &terms, reply.index)?;
        Ok(reply)
    }

    /// Begins the push of a combined request. Reads the rows first, unless the updated ones are wanted.
    pub(super) async fn begin_push_pull(
        &self,
        request: PushPullRequest,
    ) -> Result<(CombinedPull, BegunPush), RequestError> {
        let (Some(pull), Some(push)) = (request.pull, request.push) else {
            return Err(RequestError::new(ErrorKind::Invalid, "push_pull needs both a pull and a push"));
        };
        let pull = if request.updated {
            CombinedPull::After(pull)
        } else {
            CombinedPull::Before(self.pull_rows(pull).await?)
        };
        Ok((pull, self.begin_push(&push)?))
    }

    pub(super) async fn finish_push_pull(
        &self,
        (pull, push): (CombinedPull, BegunPush),
    ) -> Result<PushPullReply, RequestError> {
        let push = Some(Self::finish_push(push).await?);
        let pull = match pull {
            CombinedPull::Before(rows) => Some(rows),
            // An error would tell the client that its push was not applied.
            CombinedPull::After(request) => self.pull_rows(request).await.ok(),
        };
        Ok(PushPullReply { pull, push })
    }
}

/// The pull of a combined request, by its order relative to the push.
pub(super) enum CombinedPull {
    Before(PullReply),
    After(PullRequest),
}

fn count_push(outcome: &'static str) {
    metrics::counter!(metric::PUSHES_TOTAL, "outcome" => outcome).increment(1);
}

fn outcome_reply(group: u64, outcome: PushOutcome) -> Result<PushReply, RequestError> {
    match (outcome, outcome.detail()) {
        (PushOutcome::Applied { index }, _) => Ok(PushReply { index, applied_index: 0 }),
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
    admit(&body).map_err(|error| error.in_group(group))?;
    let refused = |refusal: PushRefusal| {
        note_refusal(replica, source_of(body.session, part.and_then(|part| part.worker.as_ref())), &refusal);
        RequestError::from(refusal.detail()).in_group(group)
    };
    let checked = if part.is_some_and(|part| part.resent) && !Mutant::ResendRefused.is_on() {
        // The leader that accepted it first would have left dropped tables out of the sum.
        let is_dropped = |table| replica.machine.lock_small().small.dropped.contains_key(&table);
        let rows = replica.machine.rows();
        validate_push_except(&body, &rows.schemas(), &rows.scope(), is_dropped)
    } else {
        replica.machine.check_push(&body)
    };
    checked.map_err(refused)?;
    Ok(body)
}

/// Whether a body of a version may go into the log: an older build halts at one with ids. A client that sends it has heard
/// that no node is of such a build; this node, which knows of cluster version `known`, may be about to hear it.
fn check_version(group: u64, version: u8, known: u32) -> Result<(), RequestError> {
    let (feature, needed) = match version {
        PUSH_VERSION_IDS => ("ids in the place of keys", CLUSTER_VERSION_IDS),
        PUSH_VERSION_REPLACE => ("optimizer state", CLUSTER_VERSION_ELASTIC_JOBS),
        _ => return Ok(()),
    };
    if known >= needed {
        return Ok(());
    }
    let what = format!("a push with {feature} needs cluster version {needed}, this node knows of {known}");
    Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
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

#[tonic::async_trait]
impl ParameterService for ParameterDoor {
    type ExchangeStream = Replies;

    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullReply>, Status> {
        let request = request.into_inner();
        let _admitted =
            self.budget.admit_call(&self.tenant, request.encoded_len() + self.reply_bytes(&request)).await?;
        Ok(Response::new(self.pull_rows(request).await?))
    }

    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushReply>, Status> {
        let request = request.into_inner();
        let _admitted = self.budget.admit_call(&self.tenant, request.encoded_len()).await?;
        let begun = self.begin_push(&request)?;
        drop(request);
        Ok(Response::new(Self::finish_push(begun).await?))
    }

    async fn push_pull(&self, request: Request<PushPullRequest>) -> Result<Response<PushPullReply>, Status> {
        let request = request.into_inner();
        let reply_bytes = request.pull.as_ref().map_or(0, |pull| self.reply_bytes(pull));
        let _admitted = self.budget.admit_call(&self.tenant, request.encoded_len() + reply_bytes).await?;
        let begun = self.begin_push_pull(request).await?;
        Ok(Response::new(self.finish_push_pull(begun).await?))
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
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::internal("an Exchange stream was routed to the handler of unary calls"))
    }
}
