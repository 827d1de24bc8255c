//! One client's stream: requests are taken in order, answered as they finish.
//!
//! Invariants:
//! - pushes of a stream to one shard are proposed in the order they came; their answers are waited for apart;
//! - the bytes of requests being answered and of their replies, until the transport has taken them, are bounded for each stream
//!   and for the node: above the bound the stream is not read (back-pressure by HTTP/2 flow control);
//! - a client that leaves its replies lying is cut off (`replies`): what is held for it is wanted by others;
//! - a client that ends its half of the stream gets the answers to what it asked before; so does one whose half breaks (a message that
//!   is too large), and hears then what broke it;
//! - every spawned answer is owned by the stream's task and ends with it.

use std::sync::Arc;
use std::task::Poll;

use derive_new::new;
use evershard_control::job::StepDriver;
use evershard_node::group::Proposer;
use evershard_node::peer::RecoveryEpoch;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::stream::BATCH_BYTES;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{ErrorKind, ExchangeReply, ExchangeRequest, PullAfterStepRequest};
use evershard_telemetry::metric_definitions as metric;
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::client_budget::permits;
use super::copy_rows::copy_rows;
use super::early_pull::EarlyPulls;
use super::parameter::ParameterHandler;
use super::push_order::PushOrder;
use super::replies::{Held, Permits, Replies, replies};
use super::step::StepHandler;
use super::{RequestError, hold, scan, summary};
use crate::access::Turn;

/// Larger pulls of one stream are read in parallel.
const SMALL_PULL_BYTES: usize = 16 << 10;

/// What all streams of a node share.
#[derive(new)]
pub(super) struct Streams {
    steps: StepHandler,
    driver: Arc<StepDriver>,
    proposer: Arc<Proposer>,
    recovery: RecoveryEpoch,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// Serves one stream until the client or the node ends it.
pub(super) fn serve(
    streams: Arc<Streams>,
    handler: ParameterHandler,
    mut requests: impl Stream<Item = Result<ExchangeRequest, Status>> + Send + Unpin + 'static,
) -> Replies {
    let (sender, receiver, watch) = replies();
    let tasks = streams.tasks.clone();
    let handler = Arc::new(handler);
    tasks.spawn(async move {
        let stuck = watch.stuck(handler.budget.bounds.reply_patience);
        let mut stuck = std::pin::pin!(stuck);
        let budget = Arc::new(Semaphore::new(handler.budget.bounds.stream_bytes));
        let mut answers = JoinSet::new();
        let (mut begun_bytes, mut order) = (0, PushOrder::default());
        loop {
            // Lets replies leave, and pushes reach the log, while they are still in the CPU cache.
            if begun_bytes >= BATCH_BYTES {
                begun_bytes = 0;
                tokio::task::yield_now().await;
            }
            // Whatever became of the request before: what has been answered is not kept.
            while answers.try_join_next().is_some() {}
            let next = async {
                match requests.try_next().await {
                    Ok(Some(request)) => {
                        let rows = reply_bytes(&handler, &request);
                        let permits = admit(&handler, &request, rows, &budget).await;
                        return permits.map(|permits| (request, rows, permits));
                    }
                    Ok(None) => {}
                    Err(status) => {
                        tracing::debug!(%status, "a client's stream broke");
                        watch.end_with(status);
                    }
                }
                // The client asks no more, and is still to have what it asked for: until it took that, it is watched.
                while answers.join_next().await.is_some() {}
                let _ = sender.reserve_many(sender.max_capacity()).await;
                None
            };
            let next = tokio::select! {
                biased;
                () = streams.stop.cancelled() => break,
                () = sender.closed() => break,
                () = &mut stuck => {
                    metrics::counter!(metric::STREAMS_CUT_TOTAL).increment(1);
                    tracing::warn!("closing the stream of a client that does not read its replies");
                    break;
                }
                next = next => next,
            };
            let Some((request, rows, mut permits)) = next else { break };
            begun_bytes += permits.0.num_permits();
            let replies = sender.clone();
            let handler = handler.clone();
            let id = request.id;
            // An answer in time is worth nothing when the client is of another history.
            if let Err(error) = streams.recovery.expect(request.recovery_epoch) {
                answers.spawn(async move { send(&replies, id, Err(error), permits).await });
                continue;
            }
            match request.request {
                Some(Request::Push(push)) => {
                    let place = order.next(push.group);
                    let answer = async move {
                        send(
                            &replies,
                            id,
                            handler.push_in_order(push, place).await.map(Reply::Push),
                            permits,
                        )
                        .await;
                    };
                    run_or_spawn(&mut answers, answer).await;
                }
                Some(Request::Pull(pull)) => {
                    let is_small = permits.0.num_permits() <= SMALL_PULL_BYTES;
                    let answer = async move {
                        let reply = handler.puller.pull(&handler.tenant, pull).await;
                        send(&replies, id, reply.map(Reply::Pull), permits).await;
                    };
                    run_if(is_small, &mut answers, answer).await;
                }
                Some(Request::PullMany(pull)) => {
                    let is_small = permits.0.num_permits() <= SMALL_PULL_BYTES;
                    let answer = async move {
                        let reply = handler.puller.pull_many(&handler.tenant, pull.shards, rows).await;
                        send(&replies, id, reply.map(Reply::PullMany), permits).await;
                    };
                    run_if(is_small, &mut answers, answer).await;
                }
                Some(Request::PushPull(both)) => {
                    let place = order.next(both.push.as_ref().map_or(0, |push| push.group));
                    let answer = async move {
                        let reply = handler.push_pull_in_order(both, place).await;
                        send(&replies, id, reply.map(Reply::PushPull), permits).await;
                    };
                    run_or_spawn(&mut answers, answer).await;
                }
                Some(Request::Contribute(part)) => {
                    let taken = streams.steps.contribute(&handler.tenant, &part).await.map(Reply::Contribute);
                    drop(part);
                    run_or_spawn(&mut answers, async move { send(&replies, id, taken, permits).await }).await;
                }
                Some(Request::AnnounceStep(parts)) => {
                    let told =
                        EarlyPulls::new(&streams.steps, &handler).announce(&parts).map(Reply::Contribute);
                    run_or_spawn(&mut answers, async move { send(&replies, id, told, permits).await }).await;
                }
                Some(Request::PullAfterStep(pull)) => {
                    let (streams, budget) = (Arc::clone(&streams), Arc::clone(&budget));
                    answers.spawn(async move {
                        if let Some((reply, permits)) =
                            pull_after_step(&streams, &handler, pull, permits, &budget).await
                        {
                            send(&replies, id, reply, permits).await;
                        }
                    });
                }
                Some(Request::Step(step)) => {
                    let streams = Arc::clone(&streams);
                    answers.spawn(async move {
                        let reply = streams.steps.step(&handler.tenant, step).await;
                        send(&replies, id, reply.map(Reply::Step), permits).await;
                    });
                }
                Some(Request::FinishStep(finish)) => {
                    // It waits for other workers, whose parts may need the node's room.
                    drop(permits.1.split(permits.1.num_permits()));
                    let driver = Arc::clone(&streams.driver);
                    answers.spawn(async move {
                        let owned = handler
                            .tenant
                            .check_worker(finish.arrival.as_ref().and_then(|arrival| arrival.worker));
                        let reply = match owned {
                            Ok(()) => driver.finish(finish).await,
                            Err(error) => Err(error),
                        };
                        send(&replies, id, reply.map(Reply::FinishStep), permits).await;
                    });
                }
                Some(Request::Hold(request)) => {
                    let streams = Arc::clone(&streams);
                    answers.spawn(async move {
                        let reply = Box::pin(hold::serve(&streams.steps, &handler.tenant, request)).await;
                        send(&replies, id, reply.map(Reply::Hold), permits).await;
                    });
                }
                Some(Request::Scan(scan)) => {
                    answers.spawn(async move {
                        send(&replies, id, scan::scan(&handler, scan).await.map(Reply::Scan), permits).await;
                    });
                }
                Some(Request::CopyRows(copy)) => {
                    let proposer = Arc::clone(&streams.proposer);
                    answers.spawn(async move {
                        let reply = Box::pin(copy_rows(&handler, &proposer, copy)).await;
                        send(&replies, id, reply.map(Reply::CopyRows), permits).await;
                    });
                }
                Some(Request::Size(size)) => {
                    answers.spawn(async move {
                        send(&replies, id, scan::size(&handler, size).await.map(Reply::Size), permits).await;
                    });
                }
                Some(Request::Summary(request)) => {
                    answers.spawn(async move {
                        let reply = summary::summarize(&handler, request).await;
                        send(&replies, id, reply.map(Reply::Summary), permits).await;
                    });
                }
                None => {
                    let what = "unknown exchange request: the client may be newer than this server";
                    let error = RequestError::new(ErrorKind::Invalid, what);
                    answers.spawn(async move { send(&replies, id, Err(error), permits).await });
                }
            }
        }
        // Dropping the set ends what is still being answered: the client is gone, and what is in the log stays.
    });
    receiver
}

/// Gives its permits back while it waits, and then takes those for its reply. `None` when the node is shutting down.
async fn pull_after_step(
    streams: &Streams,
    service: &ParameterHandler,
    pull: PullAfterStepRequest,
    permits: Permits,
    stream: &Arc<Semaphore>,
) -> Option<(Result<Reply, RequestError>, Permits)> {
    let pulls = EarlyPulls::new(&streams.steps, service);
    let _waiting = match pulls.admit(&pull) {
        Ok(permit) => permit,
        Err(error) => return Some((Err(error), permits)),
    };
    drop(permits);
    let sources = pulls.wait(&pull).await;
    let cost = service.puller.asked_bytes(&pull.shards).min(PULL_REPLY_BYTES_MAX);
    let permits = reserve(service, cost, stream, service.tenant.turn(cost).await).await?;
    match sources {
        Ok(sources) => Some((Ok(Reply::PullMany(pulls.read(pull.shards, sources).await)), permits)),
        Err(error) => Some((Err(error), permits)),
    }
}

/// The bytes of rows that a request is admitted for.
fn reply_bytes(handler: &ParameterHandler, request: &ExchangeRequest) -> usize {
    match &request.request {
        Some(Request::Pull(pull)) => handler.puller.reply_bytes(pull),
        Some(Request::PullMany(pull)) => handler.puller.asked_bytes(&pull.shards),
        Some(Request::PushPull(both)) => {
            both.pull.as_ref().map_or(0, |pull| handler.puller.reply_bytes(pull))
        }
        Some(Request::Scan(_) | Request::CopyRows(_) | Request::Summary(_)) => PULL_REPLY_BYTES_MAX,
        Some(
            Request::Push(_)
            | Request::Contribute(_)
            | Request::AnnounceStep(_)
            | Request::PullAfterStep(_)
            | Request::Step(_)
            | Request::FinishStep(_)
            | Request::Hold(_)
            | Request::Size(_),
        )
        | None => 0,
    }
}

/// Waits until the stream and the node have room for a request and its reply; `None` when the node is shutting down.
async fn admit(
    handler: &ParameterHandler,
    request: &ExchangeRequest,
    reply_bytes: usize,
    stream: &Arc<Semaphore>,
) -> Option<Permits> {
    let cost = request.encoded_len() + reply_bytes.min(PULL_REPLY_BYTES_MAX);
    let turn = match request.request {
        // These wait for other workers.
        Some(Request::Step(_) | Request::FinishStep(_) | Request::PullAfterStep(_) | Request::Hold(_)) => {
            Turn::default()
        }
        _ => handler.tenant.turn(cost).await,
    };
    reserve(handler, cost, stream, turn).await
}

async fn reserve(
    service: &ParameterHandler,
    cost: usize,
    stream: &Arc<Semaphore>,
    turn: Turn,
) -> Option<Permits> {
    let ours = Arc::clone(stream)
        .acquire_many_owned(permits(cost, service.budget.bounds.stream_bytes))
        .await
        .ok()?;
    Some((ours, service.budget.admit_to_node(cost).await?, turn))
}

/// Small pulls and contributions rarely wait, and a task of their own would cost more than they do.
async fn run_or_spawn(answers: &mut JoinSet<()>, answer: impl Future<Output = ()> + Send + 'static) {
    let mut answer = Box::pin(answer);
    if std::future::poll_fn(|context| Poll::Ready(answer.as_mut().poll(context))).await.is_pending() {
        answers.spawn(answer);
    }
}

async fn run_if(
    is_small: bool,
    answers: &mut JoinSet<()>,
    answer: impl Future<Output = ()> + Send + 'static,
) {
    if is_small {
        run_or_spawn(answers, answer).await;
    } else {
        answers.spawn(answer);
    }
}

async fn send(replies: &mpsc::Sender<Held>, id: u64, reply: Result<Reply, RequestError>, permits: Permits) {
    let reply = reply.unwrap_or_else(|error| Reply::Error(*error.0));
    if replies.send((ExchangeReply { id, reply: Some(reply) }, permits)).await.is_err() {
        tracing::debug!(id, "the client disconnected before the reply");
    }
}
