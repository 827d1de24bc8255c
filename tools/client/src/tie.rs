//! Ties a client's own writes to the worker that it has joined last.
//!
//! Those writes then use sessions of that worker. If the process freezes and the worker is replaced, the shards refuse them.
//! The tie ends when the worker leaves or another joins, and when the client itself removes the job or restores a checkpoint.
//! A worker of one of the product's own jobs only interrupts it.

use std::sync::Arc;

use evershard_proto::v1::WorkerIdentity;
use tokio::sync::RwLockReadGuard;

use crate::context::{Inner, Tie};

/// Begins the names of the product's own jobs and tables. Those tables, such as local states, have their own rules for fenced workers.
const OWN: &str = "evershard.";

/// Where a write goes. The tie does not change while this exists.
pub(crate) struct Writer<'a> {
    pub(crate) inner: Arc<Inner>,
    _tie: RwLockReadGuard<'a, Tie>,
}

impl Tie {
    fn current(&self) -> Option<&Arc<Inner>> {
        self.passing.as_ref().or(self.usual.as_ref()).map(|(_, tied)| tied)
    }

    fn end_if(&mut self, ends: impl Fn(WorkerIdentity) -> bool) {
        self.usual.take_if(|(worker, _)| ends(*worker));
        self.passing.take_if(|(worker, _)| ends(*worker));
    }
}

impl Inner {
    pub(crate) async fn writer<'a>(
        self: &Arc<Self>,
        mut tables: impl Iterator<Item = &'a str>,
    ) -> Writer<'_> {
        let is_own = tables.all(|name| name.starts_with(OWN));
        let tie = self.tie.read().await;
        let inner = tie.current().filter(|_| !is_own).unwrap_or(self).clone();
        Writer { inner, _tie: tie }
    }

    pub(crate) async fn tie_to(self: &Arc<Self>, job: &str, worker: WorkerIdentity) {
        let mut tie = self.tie.write().await;
        // Pushes apply in the order sent, also across the change of session.
        tie.current().unwrap_or(self).await_pushes().await;
        let tied = Inner::new(
            crate::context::Shared::clone(self),
            Some(worker),
            self.tasks.clone(),
            self.stop.child_token(),
        );
        let tied = Some((worker, Arc::new(tied)));
        if job.starts_with(OWN) {
            tie.passing = tied;
        } else {
            *tie = Tie { usual: tied, passing: None };
        }
    }

    /// Runs `leaving`, which ends the sessions of `worker`. Writes that are tied to it end before that, or wait and are untied.
    pub(crate) async fn untie_with<T, E>(
        &self,
        worker: WorkerIdentity,
        leaving: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut tie = self.tie.write().await;
        let Some((_, tied)) = tie.usual.iter().chain(&tie.passing).find(|(known, _)| *known == worker) else {
            drop(tie);
            return leaving.await;
        };
        tied.await_pushes().await;
        leaving.await.inspect(|_| tie.end_if(|known| known == worker))
    }

    /// Ends a tie to a worker of `job`, or of any job.
    pub(crate) async fn untie(&self, job: Option<u64>) {
        self.tie.write().await.end_if(|worker| job.is_none_or(|job| job == worker.job));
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
