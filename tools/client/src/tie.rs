//! Ties a client's own writes to the worker that it has joined last.
//!
//! Those writes then use sessions of that worker. If the process freezes and the worker is replaced, the shards refuse them.
//! The tie ends when the worker leaves or another joins, and when the client itself removes the job or restores a checkpoint.

use std::sync::Arc;

use evershard_proto::v1::WorkerIdentity;
use tokio::sync::RwLockReadGuard;

use crate::context::{Inner, Tie};

/// The product's own tables, such as local states, have their own rules for fenced workers.
const OWN_TABLES: &str = "evershard.";

/// Where a write goes. The tie does not change while this exists.
pub(crate) struct Writer<'a> {
    pub(crate) inner: Arc<Inner>,
    _tie: RwLockReadGuard<'a, Tie>,
}

impl Inner {
    pub(crate) async fn writer<'a>(
        self: &Arc<Self>,
        mut tables: impl Iterator<Item = &'a str>,
    ) -> Writer<'_> {
        let is_own = tables.all(|name| name.starts_with(OWN_TABLES));
        let tie = self.tie.read().await;
        let inner = tie.as_ref().filter(|_| !is_own).map_or(self, |(_, tied)| tied).clone();
        Writer { inner, _tie: tie }
    }

    pub(crate) async fn tie_to(self: &Arc<Self>, worker: WorkerIdentity) {
        let mut tie = self.tie.write().await;
        // Pushes apply in the order sent, also across the change of session.
        tie.as_ref().map_or(self, |(_, tied)| tied).await_pushes().await;
        let tied = Inner::new(
            crate::context::Shared::clone(self),
            Some(worker),
            self.tasks.clone(),
            self.stop.child_token(),
        );
        *tie = Some((worker, Arc::new(tied)));
    }

    /// Runs `leaving`, which ends the sessions of `worker`. Writes that are tied to it end before that, or wait and are untied.
    pub(crate) async fn untie_with<T, E>(
        &self,
        worker: WorkerIdentity,
        leaving: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut tie = self.tie.write().await;
        let Some((_, tied)) = tie.as_ref().filter(|(known, _)| *known == worker) else {
            drop(tie);
            return leaving.await;
        };
        tied.await_pushes().await;
        leaving.await.inspect(|_| *tie = None)
    }

    /// Ends a tie to a worker of `job`, or of any job.
    pub(crate) async fn untie(&self, job: Option<u64>) {
        self.tie.write().await.take_if(|(worker, _)| job.is_none_or(|job| job == worker.job));
    }

    /// Waits until the pushes in flight are settled, or for the client's deadline.
    pub(crate) async fn await_pushes(&self) {
        if self.lanes.submitted() > 0 {
            let all = u32::try_from(self.options.push_bytes_in_flight).unwrap_or(u32::MAX);
            // Each message holds some of these permits until it is settled.
            let _ = tokio::time::timeout(self.options.deadline, self.push_bytes.acquire_many(all)).await;
        }
    }
}
