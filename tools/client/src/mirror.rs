//! Sends a job's local state to a node's memory. For the Python package; not a stable interface.

use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_proto::limits::MIRROR_PART_BYTES;
use evershard_proto::v1::mirror_service_client::MirrorServiceClient;
use evershard_proto::v1::{ErrorDetail, ErrorKind, ListMirrorsRequest, MirrorHead, MirrorPart};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use holder::{Holder, SILENCE_MAX};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use crate::asked::{AskUnder, Asked};
use crate::error::detail_of;
use crate::local_state::LocalStates;
use crate::node_channel::passing;
use crate::retry::{Retries, Round};
use crate::unary::unavailable;
use crate::{Client, Error};

mod holder;

const UPLOADS_LISTED_WITHIN: Duration = Duration::from_secs(1);

/// The mirror of one record. It stays on one node until that fails or is slow.
#[derive(Debug)]
pub struct Mirror {
    client: Client,
    states: LocalStates,
    rank: u32,
    has_index: bool,
    holder: Mutex<Holder>,
}

impl Mirror {
    /// The copies travel over `client`, so that they need not share the worker's connections.
    #[must_use]
    pub fn new(client: Client, states: &LocalStates, rank: u32, has_index: bool) -> Self {
        Mirror { client, states: states.after_fencing(), rank, has_index, holder: Mutex::default() }
    }

    fn head(&self, run: &str, clock: u64, data: &[u8]) -> MirrorHead {
        let Mirror { rank, has_index, .. } = *self;
        let (worker, run, size) = (Some(self.states.worker), run.to_owned(), data.len() as u64);
        MirrorHead { worker, rank, run, clock, size, has_index, ..Default::default() }
    }

    /// Returns when a node holds the copy. That node keeps the last `slots` clocks.
    pub async fn put(&self, run: &str, clock: u64, data: &[u8], slots: u32) -> Result<(), Error> {
        let began = Instant::now();
        let holder = self.send(MirrorHead { slots, ..self.head(run, clock, data) }, data).await?;
        self.holder.lock().took(holder, data.len(), began.elapsed());
        Ok(())
    }

    /// Has a node write a copy to the state table, unless it is stale. Without `data` it uses the node's own copy, and returns
    /// whether that worked.
    pub async fn store(&self, run: &str, clock: u64, data: Option<&[u8]>) -> Result<bool, Error> {
        let holder = self.holder.lock().address.clone();
        let seen = self.states.watch(self.rank, Duration::ZERO).await?;
        let Some(record) = seen.state else { return Ok(true) };
        let head = self.head(run, clock, data.unwrap_or_default());
        let head = MirrorHead { seen_version: record.version, seen_clock: seen.clock, ..head };
        match (data, holder) {
            (Some([]), _) => Err(Error::invalid("a local state cannot be empty")),
            (Some(data), _) => self.send(head, data).await.map(|_| true),
            (None, Some(holder)) => Ok(self.attempt(&holder, head, &[], SILENCE_MAX).await.unwrap_or(false)),
            (None, None) => Ok(false),
        }
    }

    /// Whether the node that took the last copy still has this clock.
    pub async fn holds(&self, clock: u64) -> bool {
        let holder = self.holder.lock().address.clone();
        let Some(Ok(mut node)) = holder.map(|holder| node(&self.client, &holder)) else { return false };
        let request = ListMirrorsRequest { jobs: vec![self.states.worker.job] };
        let Ok(Ok(reply)) = timeout(SILENCE_MAX, node.list_mirrors(request)).await else { return false };
        reply
            .get_ref()
            .copies
            .iter()
            .any(|copy| copy.rank == self.rank && copy.clock == clock && !copy.is_upload)
    }

    /// The nodes to try, and how many of them are live. Mirrors begin on different nodes.
    fn candidates(&self) -> (Vec<String>, usize) {
        let routing = &self.client.inner.routing;
        let live = routing
            .known()
            .map_or(0, |it| it.routing.nodes.iter().filter(|node| node.state != "down").count());
        let mut addresses = routing.addresses();
        if let Some(live) = addresses.get_mut(..live).filter(|live| !live.is_empty()) {
            live.rotate_left((self.states.worker.job as usize + self.rank as usize) % live.len());
        }
        // Other addresses may be those of nodes that are down, or other names of the live ones.
        let others = addresses.split_off(live.min(addresses.len()));
        let mut ordered = self.holder.lock().order(addresses);
        ordered.extend(others);
        (ordered, live)
    }

    /// Returns the address of the node that took the request.
    fn send<'a>(&'a self, head: MirrorHead, data: &'a [u8]) -> BoxFuture<'a, Result<String, Error>> {
        Box::pin(async move {
            let (inner, since, head) = (&self.client.inner, Instant::now(), &head);
            let (mut retries, full) = (Retries::until(inner.deadline()), &Mutex::new(None));
            let attempt = |address: String, silence: Duration| async move {
                match self.attempt(&address, head.clone(), data, silence).await {
                    // Another node may have room.
                    Err(detail) if detail.kind() == ErrorKind::TooLarge => {
                        Err(passing(full.lock().insert(detail.message).clone()))
                    }
                    outcome => outcome,
                }
            };
            inner.routing.table(inner.deadline()).await?;
            loop {
                let (candidates, live) = self.candidates();
                // Only a step waits for its copy, and after a round of failures a quick answer is unlikely.
                let is_hurried = head.slots > 0 && live > 1 && retries.failures().is_empty();
                let silence = if is_hurried { self.holder.lock().silence() } else { SILENCE_MAX };
                let round = retries.round(candidates, |address, _, _| attempt(address, silence));
                match inner.stop.run_until_cancelled(round).await {
                    None => return Err(Error::Closed),
                    Some(Round::Answered(_, address)) => return Ok(address),
                    Some(Round::Refused(detail, _)) => {
                        return Err(Error::refused(detail.kind(), detail.message));
                    }
                    Some(Round::Failed) => {}
                }
                let is_busy = retries.failures().iter().any(|(_, it)| it.kind() == ErrorKind::Exhausted);
                // The node that has room may have been left too early.
                let was_hurried = is_hurried && since.elapsed() >= silence;
                if let Some(message) = full.lock().take().filter(|_| !is_busy && !was_hurried) {
                    return Err(Error::refused(ErrorKind::TooLarge, message));
                }
                let pause =
                    retries.pause().ok_or_else(|| unavailable("mirror the local state", since, &retries))?;
                tokio::time::sleep(pause).await;
                // The meta group may have moved to new nodes.
                let _ = inner.routing.refresh_until(Instant::now() + SILENCE_MAX).await;
            }
        })
    }

    /// False if the node lacks the copy that `head` refers to.
    async fn attempt(
        &self,
        address: &str,
        head: MirrorHead,
        data: &[u8],
        silence: Duration,
    ) -> Result<bool, ErrorDetail> {
        let (mut node, (parts, queued)) = (node(&self.client, address)?, mpsc::channel(2));
        let feed = async move {
            let (mut next, mut rest) =
                (MirrorPart { head: Some(head), ..Default::default() }, data.chunks(MIRROR_PART_BYTES));
            while parts.send(next).await.is_ok() {
                let Some(data) = rest.next() else { break };
                next = MirrorPart {
                    head: None,
                    crc32: crc32fast::hash(data),
                    data: Bytes::copy_from_slice(data),
                };
            }
            Ok::<_, ErrorDetail>(())
        };
        let hear = async {
            let (mut events, mut last) =
                (in_time(silence, node.mirror(ReceiverStream::new(queued))).await?.into_inner(), None);
            while let Some(event) = in_time(silence, events.message()).await? {
                last = Some(event);
            }
            last.filter(|it| it.done)
                .map(|it| !it.missing)
                .ok_or_else(|| passing("the call ended early".into()))
        };
        Ok(tokio::try_join!(feed, hear)?.1)
    }
}

/// Whether a node is receiving or storing a state of this record at a worker's request. A node that does not answer in time
/// is not.
pub async fn is_uploading(client: &Client, job: &str, rank: u32) -> bool {
    let asking = async {
        let jobs = &vec![client.jobs(Some(job)).await.ok()?.pop()?.number];
        let ask = |address: String| async move {
            let request = ListMirrorsRequest { jobs: jobs.clone() };
            let copies = node(client, &address).ok()?.list_mirrors(request).await.ok()?.into_inner().copies;
            copies.iter().any(|copy| copy.rank == rank && copy.is_upload).then_some(())
        };
        let answers = FuturesUnordered::from_iter(client.inner.routing.addresses().into_iter().map(ask));
        std::pin::pin!(answers.filter_map(std::future::ready)).next().await
    };
    timeout(UPLOADS_LISTED_WITHIN, asking).await.is_ok_and(|found| found.is_some())
}

fn node(client: &Client, address: &str) -> Result<MirrorServiceClient<Asked>, ErrorDetail> {
    let routing = &client.inner.routing;
    let under = AskUnder::epoch(routing.recovery_epoch());
    Ok(MirrorServiceClient::with_interceptor(routing.unary_channel(address)?, under))
}

async fn in_time<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, ErrorDetail> {
    let reply = timeout(limit, call).await.map_err(|_| passing("no answer in time".into()))?;
    reply.map_err(|status| detail_of(&status))
}
