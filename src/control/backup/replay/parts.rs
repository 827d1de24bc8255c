//! Having the shards of a checkpoint replayed: each node does one at a time.
//!
//! Not here: what a node does (`part_replayer`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::target::stall_limit;
use evershard_node::error::RequestError;
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_proto::v1::replay_checkpoint_event::Event;
use evershard_proto::v1::replay_part_event::Event as PartEvent;
use evershard_proto::v1::{
    ErrorKind, ReplayCheckpointEvent, ReplayPartDone, ReplayPartEvent, ReplayPartRequest, ReplayProgress,
};
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::splits::Task;
use super::{Replay, ReplayEvents};

/// How often all nodes are gone through before a shard that nobody replays is given up.
const ROUNDS: u32 = 20;
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(500);
/// A node that reads and applies says so all the time; its last flush and the part's files take longer.
const SILENT_MAX: Duration = Duration::from_mins(5);

/// What is still to be done, and what came of the rest.
struct Work {
    waiting: Vec<usize>,
    entries: Vec<u64>,
    done: Vec<Option<ReplayPartDone>>,
    last: Option<RequestError>,
}

impl Work {
    fn progress(&self) -> ReplayProgress {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        ReplayProgress {
            entries: self.entries.iter().sum(),
            shards_done: count(self.done.iter().flatten().count()),
            shards: count(self.done.len()),
        }
    }
}

/// Spreads the shards of a replay over the nodes.
#[derive(new)]
pub(crate) struct ReplayDispatcher {
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
}

impl ReplayDispatcher {
    /// Has every shard replayed to its stop. The parts come in the order of the tasks.
    pub(super) async fn replay_parts(
        &self,
        replay: &Replay,
        tasks: &[Task],
        events: &ReplayEvents,
    ) -> Result<Vec<ReplayPartDone>, RequestError> {
        let shards = tasks.len();
        let work = Mutex::new(Work {
            waiting: (0..shards).rev().collect(),
            entries: vec![0; shards],
            done: vec![None; shards],
            last: None,
        });
        for round in 0..ROUNDS {
            if round > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            let state = self.view.meta_state();
            let mut nodes: Vec<_> =
                state.nodes.iter().filter(|node| self.liveness.hears_of(node.id)).collect();
            // The first of them takes the last shard, and may lack the disk for it.
            let first = round as usize % nodes.len().max(1);
            nodes.rotate_left(first);
            let rounds =
                nodes.iter().map(|node| self.replay_on(&node.address, replay, (tasks, &work), events));
            tokio::select! {
                all = try_join_all(rounds) => { all?; }
                () = events.closed() => {
                    let what = "replay cancelled: the client disconnected";
                    return Err(RequestError::new(ErrorKind::Withdrawn, what));
                }
            }
            let parts: Option<Vec<ReplayPartDone>> = work.lock().done.iter().cloned().collect();
            if let Some(parts) = parts {
                return Ok(parts);
            }
        }
        let last = work.into_inner().last;
        Err(last.unwrap_or_else(|| {
            RequestError::new(ErrorKind::Unavailable, "no node is available to replay a shard")
        }))
    }

    /// Has a node replay shards until none waits, or until it fails for a reason that may pass: then others may do better.
    async fn replay_on(
        &self,
        address: &str,
        replay: &Replay,
        (tasks, work): (&[Task], &Mutex<Work>),
        events: &ReplayEvents,
    ) -> Result<(), RequestError> {
        loop {
            let Some(at) = work.lock().waiting.pop() else { return Ok(()) };
            let tell = |entries: u64| {
                let progress = {
                    let mut work = work.lock();
                    work.entries[at] = entries;
                    work.progress()
                };
                // Who does not take them in time does without.
                let event = Some(Event::Progress(progress));
                let _ = events.try_send(Ok(ReplayCheckpointEvent { event }));
            };
            let wait = replay.deadline.saturating_duration_since(Instant::now());
            let ask = ReplayPartRequest {
                cluster_id: self.identity.cluster_id(),
                url: replay.request.url.clone(),
                name: replay.request.name.clone(),
                created_ms: replay.content.created_ms,
                archive: replay.request.archive.clone(),
                shard: tasks[at].shard.shard,
                stop: Some(tasks[at].stop.clone()),
                namespace: replay.scope.to_string(),
                half: tasks[at].half.clone(),
                wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            };
            match self.ask_to_replay(address, ask, &tell).await {
                Ok(part) => {
                    let entries = {
                        let mut work = work.lock();
                        work.done[at] = Some(part);
                        work.entries[at]
                    };
                    tell(entries);
                }
                Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Exhausted) => {
                    tracing::debug!(address, %error, "cannot replay a shard; retrying");
                    let mut work = work.lock();
                    work.waiting.push(at);
                    work.last = Some(error);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn ask_to_replay(
        &self,
        address: &str,
        ask: ReplayPartRequest,
        tell: &(dyn Fn(u64) + Sync),
    ) -> Result<ReplayPartDone, RequestError> {
        let shard = ask.shard;
        let unavailable = |what: &str| {
            let what = format!("the node at {address}, which replays shard {shard}, {what}");
            RequestError::new(ErrorKind::Unavailable, what)
        };
        let mut client = self.peers.node(address)?;
        let asked = tokio::time::timeout(SILENT_MAX, client.replay_part(ask)).await;
        let asked = asked.map_err(|_| unavailable("did not answer"))?;
        let mut events = asked.map_err(|status| RequestError::from_status(&status))?.into_inner();
        loop {
            let next = tokio::time::timeout(stall_limit(), events.message()).await;
            match next.map_err(|_| unavailable("stopped reporting progress"))? {
                Ok(Some(ReplayPartEvent { event: Some(PartEvent::Entries(entries)) })) => tell(entries),
                Ok(Some(ReplayPartEvent { event: Some(PartEvent::Done(done)) })) => return Ok(done),
                Ok(Some(ReplayPartEvent { event: None })) => {
                    return Err(unavailable("runs an incompatible build"));
                }
                Ok(None) => return Err(unavailable("closed the stream without a result")),
                Err(status) => return Err(RequestError::from_status(&status)),
            }
        }
    }
}
