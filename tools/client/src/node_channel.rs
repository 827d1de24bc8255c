//! One long-lived stream to one node, shared by everything this client asks of it.
//!
//! Invariants:
//! - requests reach the node in the order they were given;
//! - when the stream breaks, every unanswered request fails at once: nobody waits for a dead node;
//! - the next request after a break connects anew; a node that does not accept fails everything that waits for it.
//!
//! Not here: deciding where to send, and sending again.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evershard_proto::stream::{self, Incoming};
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{ErrorDetail, ErrorKind, ExchangeRequest};
use evershard_security::{Channel, Connector};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::cluster_pin::ClusterPin;
use crate::paths::{Path, Paths};
use crate::progress::{Answers, PushProgress};

/// Requests queued for a node.
const QUEUE_MAX: usize = 1024;

type Queue = (mpsc::Sender<Outgoing>, Arc<Answers>);

struct Outgoing {
    id: u64,
    request: Request,
    reply: oneshot::Sender<Result<Reply, ErrorDetail>>,
}

/// The ways to all nodes.
#[derive(Debug)]
pub(crate) struct NodeChannels {
    connect_timeout: Duration,
    pub(crate) paths: Arc<Paths>,
    pub(crate) pin: Arc<ClusterPin>,
    pub(crate) pushes: PushProgress,
    queues: Mutex<HashMap<String, Queue>>,
    recovery: Arc<AtomicU64>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The answer to come.
pub(crate) type Pending = oneshot::Receiver<Result<Reply, ErrorDetail>>;

impl NodeChannels {
    pub(crate) fn new(
        connect_timeout: Duration,
        connector: Connector,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let pin = Arc::new(ClusterPin::default());
        let connector = connector.checked_by(pin.clone());
        Arc::new(NodeChannels {
            connect_timeout,
            pin,
            paths: Paths::new(connect_timeout, connector, tasks.clone(), stop.clone()),
            pushes: PushProgress::default(),
            queues: Mutex::default(),
            recovery: Arc::default(),
            tasks,
            stop,
        })
    }

    /// Everything is asked under this recovery epoch; it never falls. True when it rose.
    pub(crate) fn raise_recovery_epoch(&self, epoch: u64) -> bool {
        self.recovery.fetch_max(epoch, Ordering::SeqCst) < epoch
    }

    pub(crate) fn recovery_epoch(&self) -> u64 {
        self.recovery.load(Ordering::SeqCst)
    }

    /// Runs `task` until it ends or the client is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// The shared channel for unary calls.
    pub(crate) fn unary(&self, address: &str) -> Result<Channel, ErrorDetail> {
        Ok(self.path(address)?.way.borrow().channel.clone())
    }

    fn path(&self, address: &str) -> Result<Path, ErrorDetail> {
        self.paths.to(address).map_err(|e| passing(format!("address {address:?}: {e}")))
    }

    /// Queues a request for the node at `address`.
    pub(crate) async fn send(self: &Arc<Self>, address: &str, request: Request) -> Pending {
        let (reply, pending) = oneshot::channel();
        let (queue, answers) = self.queue(address);
        // A send that fails drops the reply's sender: the caller sees a closed channel and tries again.
        let _ = queue.send(Outgoing { id: answers.next_number(), request, reply }).await;
        pending
    }

    pub(crate) fn answers(self: &Arc<Self>, address: &str) -> Arc<Answers> {
        self.queue(address).1
    }

    fn queue(self: &Arc<Self>, address: &str) -> Queue {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(address)
            && !queue.0.is_closed()
        {
            return queue.clone();
        }
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let answers = Arc::<Answers>::default();
        let queue = (queue, answers.clone());
        queues.insert(address.to_string(), queue.clone());
        let channels = self.clone();
        let address = address.to_string();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = channels.run(&address, waiting, &answers) => {}
            }
        });
        queue
    }

    /// Connects when there is something to send, exchanges until the stream breaks, and again.
    async fn run(&self, address: &str, mut waiting: mpsc::Receiver<Outgoing>, answers: &Answers) {
        while let Some(first) = waiting.recv().await {
            let mut path = match self.path(address) {
                Ok(path) => path,
                Err(error) => {
                    fail(first, &error);
                    continue;
                }
            };
            let connector = path.way.borrow_and_update().connector.clone();
            let used = async {
                match self.connect(address, &connector, &path.endpoint).await {
                    Ok((requests, replies)) => {
                        exchange(address, first, &mut waiting, requests, replies, &self.recovery, answers)
                            .await;
                    }
                    Err(error) => {
                        fail(first, &error);
                        while let Ok(next) = waiting.try_recv() {
                            fail(next, &error);
                        }
                    }
                }
            };
            // A change of the way breaks the stream like any failure, and its requests are sent again.
            tokio::select! {
                () = used => path.failures.notify_one(),
                _ = path.way.changed() => {}
            }
        }
    }

    async fn connect(
        &self,
        address: &str,
        connector: &Connector,
        endpoint: &Endpoint,
    ) -> Result<(mpsc::Sender<ExchangeRequest>, Incoming<evershard_proto::v1::ExchangeReply>), ErrorDetail>
    {
        let unreachable = |e: &dyn std::error::Error| passing(format!("{address}: {}", innermost(e)));
        let connecting = tokio::time::timeout(self.connect_timeout, connector.connect(endpoint));
        let channel: Channel = connecting
            .await
            .map_err(|_| passing(format!("{address}: no connection within {:?}", self.connect_timeout)))?
            .map_err(|e| unreachable(&e))?;
        let (requests, outgoing) = mpsc::channel(QUEUE_MAX);
        let call =
            stream::call(channel, stream::EXCHANGE_PATH, MetadataMap::new(), ReceiverStream::new(outgoing));
        let opened = tokio::time::timeout(self.connect_timeout, call);
        let replies = opened
            .await
            .map_err(|_| passing(format!("{address}: no stream within {:?}", self.connect_timeout)))?
            .map_err(|status| match crate::error::detail_of(&status) {
                // Another cluster may have taken only this address. The next refresh asks all nodes.
                detail if detail.kind() == ErrorKind::WrongCluster => {
                    passing(format!("{address}: {}", detail.message))
                }
                detail => detail,
            })?;
        Ok((requests, replies))
    }
}

async fn exchange(
    address: &str,
    first: Outgoing,
    waiting: &mut mpsc::Receiver<Outgoing>,
    requests: mpsc::Sender<ExchangeRequest>,
    mut replies: Incoming<evershard_proto::v1::ExchangeReply>,
    recovery: &AtomicU64,
    answers: &Answers,
) {
    let mut unanswered: HashMap<u64, oneshot::Sender<Result<Reply, ErrorDetail>>> = HashMap::new();
    let mut outgoing = Some(first);
    let why = 'open: loop {
        // Who has stopped waiting has asked again, or wants it no more: on a node that was stuck such requests would come before all others.
        if let Some(Outgoing { id, request, reply }) = outgoing.take().filter(|next| !next.reply.is_closed())
        {
            unanswered.insert(id, reply);
            let message = ExchangeRequest {
                id,
                request: Some(request),
                recovery_epoch: recovery.load(Ordering::SeqCst),
            };
            // Replies must be read while the node does not take more: else both ends could wait for each other.
            let mut sending = std::pin::pin!(requests.send(message));
            loop {
                tokio::select! {
                    sent = &mut sending => {
                        if sent.is_err() {
                            tracing::debug!(address, "the stream takes no more requests");
                        }
                        break;
                    }
                    reply = replies.message() => match reply {
                        Ok(Some(reply)) => answer(&mut unanswered, answers, reply),
                        ended => break 'open ended.err(),
                    },
                }
            }
        }
        tokio::select! {
            next = waiting.recv() => match next {
                Some(next) => outgoing = Some(next),
                None => return,
            },
            reply = replies.message() => match reply {
                Ok(Some(reply)) => answer(&mut unanswered, answers, reply),
                ended => break ended.err(),
            },
        }
    };
    let why = match why {
        Some(status) => format!("{}: {}", status.code(), status.message()),
        None => "the node ended the stream".to_string(),
    };
    let error = passing(format!("{address}: the connection broke: {why}"));
    for (_, reply) in unanswered {
        let _ = reply.send(Err(error.clone()));
    }
}

fn answer(
    unanswered: &mut HashMap<u64, oneshot::Sender<Result<Reply, ErrorDetail>>>,
    answers: &Answers,
    reply: evershard_proto::v1::ExchangeReply,
) {
    let Some(waiting) = unanswered.remove(&reply.id) else { return };
    let result = match reply.reply {
        Some(Reply::Error(detail)) => Err(detail),
        Some(other) => Ok(other),
        None => Err(passing("unknown reply: the server may be newer than this client".into())),
    };
    if result.is_ok() {
        answers.record(reply.id);
    }
    // Whoever asked may have stopped waiting.
    let _ = waiting.send(result);
}

fn fail(outgoing: Outgoing, error: &ErrorDetail) {
    let _ = outgoing.reply.send(Err(error.clone()));
}

/// A failure that may be over at the next try.
pub(crate) fn passing(message: String) -> ErrorDetail {
    ErrorDetail { kind: ErrorKind::Unavailable as i32, message, ..Default::default() }
}

fn innermost(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
