//! Holds copies of jobs' local state in memory, and writes them to their tables.
//!
//! ```text
//! worker: sends its state of clock 8, and then ticks from 7 to 8
//! node:   sees the tick in its meta replica, and drops the copy of clock 7
//! worker: loses its host
//! node:   sees the lease end or a successor join, writes the rows of clock 8, and adds them to the job's record
//! ```
//!
//! A copy is labelled with the start of the workers that made it. The job's record says which start is valid for which clock
//! (`record`). A copy leaves this node only through that record, so a stale one never loads.

mod held;
mod record;
mod rows;
mod store;

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_meta::state::{META_GROUP, find_group};
use evershard_meta::{jobs, local_state, moves, namespaces};
use evershard_node::NodeParts;
use evershard_node::error::RequestError;
use evershard_node::replica::{MetaView, Replicas};
use evershard_process::wiring::wire;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, GroupPlacement, MetaState, MirrorHead, MirroredCopy, WorkerIdentity};
use evershard_telemetry::metric_definitions as metric;
use futures_util::stream::{FuturesUnordered, StreamExt};
use held::Held;
pub use held::StateCopy;
use parking_lot::Mutex;
use record::Record;
use rows::RowWriter;
use store::{Storer, meta_of};
use tokio_util::sync::CancellationToken;

use crate::job::Jobs;
use crate::router::Router;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);
/// A cluster that stops as a whole may have lost its quorum already.
const STORE_AT_STOP_WITHIN: Duration = Duration::from_secs(5);
const SLOTS_MAX: u32 = 64;
const RUN_BYTES_MAX: usize = 32;

pub struct Mirrors {
    node: u64,
    view: Arc<MetaView>,
    replicas: Arc<Replicas>,
    held: Mutex<Held>,
    storer: Storer,
}

fn unavailable(what: &str) -> RequestError {
    RequestError::new(ErrorKind::Unavailable, what).retry_soon()
}

impl Mirrors {
    pub fn new(node: &NodeParts, jobs: &Arc<Jobs>) -> Arc<Self> {
        let router = wire!(Router(node.view, node.liveness));
        let rows = RowWriter::new(router, node.peers.clone(), jobs.clone());
        Arc::new(Mirrors {
            node: node.config.node_id,
            view: node.view.clone(),
            replicas: node.replicas.clone(),
            held: Mutex::new(Held::new(node.config.mirror_bytes)),
            storer: Storer::new(node.replicas.clone(), node.proposer.clone(), node.usage.clone(), rows),
        })
    }

    /// Drops the copies that are no longer needed, and stores those that no worker can upload.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut storing = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Some(()) = storing.next() => {}
            }
            storing.extend(self.sweep().into_iter().map(|copy| self.rescue(copy)));
        }
    }

    fn sweep(&self) -> Vec<Arc<StateCopy>> {
        let mut held = self.held.lock();
        // Read under the lock, so that it is no older than the state that admitted a copy.
        let state = meta_of(&self.replicas);
        let due = held.sweep(&state, is_leaving(&state, self.node));
        metrics::gauge!(metric::MIRROR_BYTES).set(held.charged() as f64);
        due
    }

    async fn rescue(&self, copy: Arc<StateCopy>) {
        let stored = self.storer.store(&copy).await;
        if let Err(error) = &stored {
            tracing::warn!(job = copy.job, clock = copy.clock, %error, "cannot store a mirrored state; retrying");
        }
        self.held.lock().end_attempt(&copy, stored.err());
    }

    /// Refuses further mirrors, and waits until `run` has stored or dropped the others.
    pub async fn store_before_stop(self: Arc<Self>) {
        self.held.lock().is_closed = true;
        let deadline = Instant::now() + STORE_AT_STOP_WITHIN;
        while self.held.lock().has_unsaved() {
            if Instant::now() > deadline {
                return tracing::warn!("stopping with a mirrored state that is not stored");
            }
            tokio::time::sleep(POLL_INTERVAL / 5).await;
        }
    }

    /// Checks a request, once this node knows as much of the job as the worker does.
    pub async fn admit(&self, worker: &WorkerIdentity, head: &MirrorHead) -> Result<(), RequestError> {
        let is_mirror = (2..=SLOTS_MAX).contains(&head.slots) && head.size > 0;
        if head.run.len() > RUN_BYTES_MAX || !(is_mirror || head.slots == 0) {
            let what = format!(
                "a mirror needs data, 2 to {SLOTS_MAX} slots, and a run of at most {RUN_BYTES_MAX} bytes"
            );
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let state = self.view.meta_state();
        if find_group(&state, META_GROUP)
            .is_some_and(|meta| meta.replicas.iter().all(|it| it.node != self.node))
        {
            return Err(RequestError::new(
                ErrorKind::UnknownGroup,
                "only nodes of the meta group hold mirrors",
            ));
        }
        if head.slots > 0 && self.leaves_mirrors_to_others(&state) {
            return Err(unavailable("this node is leaving the meta group, and takes no mirrors"));
        }
        let deadline = Instant::now() + CATCH_UP_WITHIN;
        while !is_admissible(&meta_of(&self.replicas), worker, head)? {
            if Instant::now() > deadline {
                return Err(unavailable("this node does not know the job's current record"));
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// The last node that can hold mirrors takes them even while it leaves, because steps would wait otherwise.
    fn leaves_mirrors_to_others(&self, state: &MetaState) -> bool {
        let stays = |node| !is_leaving(state, node) && self.view.reaches(node);
        let mut members = find_group(state, META_GROUP).into_iter().flat_map(|meta| &meta.replicas);
        is_leaving(state, self.node) && members.any(|it| it.replaces == 0 && stays(it.node))
    }

    /// Returns an empty copy, whose memory is accounted for.
    pub fn reserve(&self, job: u64, head: &MirrorHead) -> Result<StateCopy, RequestError> {
        let state = meta_of(&self.replicas);
        let scope = Scope::of(state.jobs.numbered(job).map_or("", jobs::name_of));
        let is_shared = !scope.is_default() || namespaces::jobs(&state, &scope).count() < state.jobs.len();
        self.held.lock().reserve(job, head, scope, is_shared)
    }

    pub fn keep(&self, copy: StateCopy) -> Result<(), RequestError> {
        self.held.lock().keep(copy).then_some(()).ok_or_else(|| unavailable("this node is stopping"))
    }

    pub fn find(&self, job: u64, head: &MirrorHead) -> Option<Arc<StateCopy>> {
        self.held.lock().find(job, head)
    }

    pub async fn store(self: Arc<Self>, copy: Arc<StateCopy>) -> Result<(), RequestError> {
        self.storer.store(&copy).await
    }

    pub fn list(&self, jobs: &[u64]) -> Vec<MirroredCopy> {
        self.held.lock().list(jobs)
    }
}

/// Whether a node is about to lose its meta replica, without which it cannot store a copy.
fn is_leaving(state: &MetaState, node: u64) -> bool {
    let moves_away = |meta: &GroupPlacement| {
        let mut running = meta.replicas.iter().filter_map(|placed| moves::move_of(meta, placed));
        running.any(|it| it.from_node == node && it.to_node != node)
    };
    moves::is_draining(state, node) || find_group(state, META_GROUP).is_some_and(moves_away)
}

/// False if `state` may be too old to tell.
fn is_admissible(
    state: &MetaState,
    worker: &WorkerIdentity,
    head: &MirrorHead,
) -> Result<bool, RequestError> {
    let job = state.jobs.numbered(worker.job);
    let mut coming = state.namespace_restore.iter().flat_map(|restore| &restore.jobs);
    let is_gone =
        worker.job <= state.next_job && state.restore.is_none() && coming.all(|it| it.number != worker.job);
    if !job.map_or(is_gone, |job| worker.epoch <= job.next_epoch) {
        return Ok(false);
    }
    if head.slots > 0 || local_state::handed_over(state, worker, head.rank).is_none() {
        jobs::live_worker(state, worker).map_err(|(kind, what)| RequestError::new(kind, what))?;
    }
    let Some((job, local)) = job.and_then(|job| Some((job, local_state::find(job, head.rank)?))) else {
        return Ok(false);
    };
    Ok((local.shared || local.rank == worker.rank)
        && local.version >= head.seen_version
        && local_state::clock_of(job, head.rank) >= head.seen_clock
        && (head.slots == 0 || Record::parse(&local.record)?.accepts(&head.run, head.clock)))
}
