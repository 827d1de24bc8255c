//! What a worker tells the servers about itself, for monitoring. For the Python package; not a stable interface.

use std::sync::{Arc, Weak};
use std::time::Duration;

use evershard_proto::limits::END_CAUSE_BYTES_MAX;
use evershard_proto::v1::{RenewWorkerRequest, RepeatedIds, WorkerIdentity, WorkerReport};

use crate::context::Inner;
use crate::job_call::call_within;
use crate::{Client, Worker};

const SEND_WITHIN: Duration = Duration::from_secs(2);

/// It keeps neither the worker nor its lease alive. Reports that cannot be sent are dropped.
#[derive(Debug, Clone)]
pub struct Reporter {
    inner: Weak<Inner>,
    worker: WorkerIdentity,
}

impl Reporter {
    /// For this worker.
    #[must_use]
    pub fn of(worker: &Worker) -> Self {
        Reporter { inner: Arc::downgrade(&worker.client().inner), worker: worker.identity() }
    }

    /// For a worker that another process had, such as a killed child. `None` if the job is not found in time.
    pub async fn on_behalf(client: &Client, job: &str, rank: u32, epoch: u64) -> Option<Self> {
        let job = tokio::time::timeout(SEND_WITHIN, client.jobs(Some(job))).await.ok()?.ok()?.pop()?.number;
        Some(Reporter { inner: Arc::downgrade(&client.inner), worker: WorkerIdentity { job, rank, epoch } })
    }

    /// Sets what the next renewals of the lease say.
    pub fn set(&self, progress: u64, busy_us: u64) {
        if let Some(inner) = self.inner.upgrade() {
            let mut pace = inner.pace.lock();
            pace.progress = progress;
            pace.busy_us = busy_us;
        }
    }

    /// Reports at once that the worker skips batches, or why it stops.
    pub async fn send(&self, skipped_batches: u64, end: &str) {
        let end = end[..end.floor_char_boundary(END_CAUSE_BYTES_MAX)].to_owned();
        self.send_with(|pace| WorkerReport { skipped_batches, end, ..pace }).await;
    }

    /// Reports at once whether the step that a restart repeated has the ids of the interrupted one.
    pub async fn repeated(&self, is_equal: bool) {
        let found = if is_equal { RepeatedIds::Equal } else { RepeatedIds::Different };
        self.send_with(|pace| WorkerReport { repeated_ids: found.into(), ..pace }).await;
    }

    async fn send_with(&self, add: impl FnOnce(WorkerReport) -> WorkerReport) {
        let Some(inner) = self.inner.upgrade() else { return };
        let report = add(inner.pace.lock().clone());
        let request = &RenewWorkerRequest { worker: Some(self.worker), report: Some(report) };
        let sent = call_within(&inner, "report", SEND_WITHIN, |mut client| async move {
            client.renew_worker(request.clone()).await
        });
        if let Err(error) = sent.await {
            tracing::debug!(%error, "a worker's report was not sent");
        }
    }
}
