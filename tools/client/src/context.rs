//! What the handles of one client share.
//!
//! [`Client`] is declared here because tables and workers return it. Its methods, which make them, are in `client`.

use std::sync::Arc;
use std::time::Instant;

use evershard_proto::cluster_version::CLUSTER_VERSION_MIN;
use evershard_proto::v1::{ErrorKind, Routing, WorkerIdentity};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admin::Admin;
use crate::node_channel::NodeChannels;
use crate::non_finite::Reports;
use crate::push_lane::PushLanes;
use crate::residuals::Residuals;
use crate::routing_cache::RoutingCache;
use crate::session::Sessions;
use crate::stats::Stats;
use crate::unary::Asker;
use crate::{ClientOptions, Error};

/// The workers that direct writes are tied to, each with lanes and sessions for them (`tie`).
#[derive(Debug, Clone, Default)]
pub(crate) struct Tie {
    pub(crate) usual: Option<(WorkerIdentity, Arc<Inner>)>,
    /// That of one of the product's own jobs, such as a table's upload. It takes precedence until it leaves.
    pub(crate) passing: Option<(WorkerIdentity, Arc<Inner>)>,
}

/// A connection to a cluster; cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

/// What all handles of a client share.
#[derive(Debug)]
pub(crate) struct Inner {
    shared: Shared,
    pub(crate) lanes: PushLanes,
    /// What encodings left out of gradients.
    pub(crate) residuals: Mutex<Residuals>,
    /// Tells of values that are not finite.
    pub(crate) reports: Reports,
    /// Of a worker: what the renewals of its lease report.
    pub(crate) pace: Mutex<evershard_proto::v1::WorkerReport>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    /// The client whose connections these are.
    of: Option<Arc<Inner>>,
    /// Of a worker: [`RoutingCache::last_renumbered`] when it joined.
    renumbered_at_join: Option<u32>,
    pub(crate) tie: tokio::sync::RwLock<Tie>,
}

/// What a client shares with those of its workers.
#[derive(Debug, Clone)]
pub(crate) struct Shared {
    pub(crate) options: ClientOptions,
    pub(crate) routing: Arc<RoutingCache>,
    pub(crate) channels: Arc<NodeChannels>,
    pub(crate) admin: Admin,
    pub(crate) jobs: Asker,
    pub(crate) stats: Arc<Stats>,
    pub(crate) push_bytes: Arc<Semaphore>,
    /// The names of the latest jobs that a worker of this client has joined.
    pub(crate) joined: Arc<Mutex<Vec<String>>>,
}

impl std::ops::Deref for Inner {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Inner {
    /// Lanes and sessions of their own, a worker's if one is given.
    pub(crate) fn new(
        shared: Shared,
        worker: Option<WorkerIdentity>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let sessions = Sessions::new(shared.admin.clone(), worker);
        let lanes = PushLanes::new(
            shared.options.clone(),
            shared.routing.clone(),
            shared.channels.clone(),
            sessions.clone(),
            shared.stats.clone(),
            tasks.clone(),
            stop.clone(),
        );
        let reports = Reports::new(shared.routing.clone(), shared.channels.clone(), sessions.clone(), worker);
        tasks.spawn(sessions.clone().renew(stop.clone()));
        let residuals = Mutex::new(Residuals::new(shared.options.residual_bytes));
        let renumbered_at_join = worker.map(|_| shared.routing.last_renumbered());
        Inner {
            shared,
            lanes,
            residuals,
            reports,
            pace: Mutex::default(),
            sessions,
            tasks,
            stop,
            of: None,
            renumbered_at_join,
            tie: Default::default(),
        }
    }

    /// A client over the same connections whose pushes are a worker's: they end when it is fenced.
    pub(crate) fn for_worker(self: &Arc<Self>, worker: WorkerIdentity) -> Client {
        self.child(Shared { stats: Arc::default(), ..self.shared.clone() }, worker)
    }

    /// The same, but its pushes count in this client's statistics.
    pub(crate) fn fenced_with(self: &Arc<Self>, worker: WorkerIdentity) -> Client {
        self.child(self.shared.clone(), worker)
    }

    /// The client that this one was made from, or else itself.
    pub(crate) fn parent(self: &Arc<Self>) -> Client {
        Client { inner: self.of.as_ref().unwrap_or(self).clone() }
    }

    fn child(self: &Arc<Self>, shared: Shared, worker: WorkerIdentity) -> Client {
        let mut own = Inner::new(shared, Some(worker), TaskTracker::new(), self.stop.child_token());
        // The connections are those of the client it was made from, which live as long as it does.
        own.of = Some(self.clone());
        Client { inner: Arc::new(own) }
    }

    /// When a call that begins now gives up.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.deadline
    }

    /// Keeps a worker's pushes out of restored tables, even on shards that have yet to learn that it is fenced.
    pub(crate) fn check_not_restored(&self) -> Result<(), Error> {
        if self.renumbered_at_join.is_some_and(|then| self.routing.last_renumbered() > then) {
            return Err(Error::refused(
                ErrorKind::Fenced,
                "the worker's namespace was restored: join the job again",
            ));
        }
        Ok(())
    }

    /// Fetches the current table numbers from the meta leader.
    pub(crate) fn refresh_numbers(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.admin.confirmed_routing().await.map(drop) })
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Refuses a cluster whose servers run an older release, at a version that this client does not support.
#[doc(hidden)]
pub fn expect_supported(routing: &Routing) -> Result<(), Error> {
    let version = routing.cluster_version;
    if version >= CLUSTER_VERSION_MIN {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the cluster has version {version}, but this release needs {CLUSTER_VERSION_MIN}: upgrade the servers \
         (docs/operations/upgrade.md), or run `evershardctl cluster raise-version` if they support it already"
    )))
}
