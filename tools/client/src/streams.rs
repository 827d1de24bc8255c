//! The partitions of a job's data or endless stream. For the Python package; not a stable interface.

use std::time::Duration;

use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::stream_service_client::StreamServiceClient;
use evershard_proto::v1::{AwaitDemandRequest, DataPass, LeasePartitionReply, WorkerIdentity};
pub use evershard_proto::v1::{
    IncrementalSync, PartitionFingerprint, SourcePartition, StreamPartition, SyncStreamReply,
    SyncStreamRequest,
};

use crate::job_call::PATIENCE;
use crate::worker::lease;
use crate::{Client, Error, Worker};

/// Makes calls for a worker, also while that worker waits in a tick.
#[derive(Debug, Clone)]
pub struct Streams {
    client: Client,
    worker: WorkerIdentity,
}

impl Streams {
    /// For this worker.
    #[must_use]
    pub fn of(worker: &Worker) -> Self {
        Streams { client: worker.client().clone(), worker: worker.identity() }
    }

    /// As [`Worker::lease_partition`], for the step at `clock`. With resident rows, that is ahead of the worker's own.
    pub async fn lease(
        &self,
        pass: DataPass,
        held: Vec<u32>,
        clock: u64,
    ) -> Result<LeasePartitionReply, Error> {
        lease(&self.client, self.worker, (pass, held), clock).await
    }

    /// Reports what the source has, and returns the partitions that the worker holds.
    pub async fn sync(&self, request: SyncStreamRequest) -> Result<SyncStreamReply, Error> {
        let request = SyncStreamRequest { worker: Some(self.worker), ..request };
        let (inner, ask) = (&self.client.inner, |channel| {
            // A reply may list every partition twice: as held, and as open.
            let mut client =
                StreamServiceClient::new(channel).max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
            let request = request.clone();
            async move { client.sync_stream(request).await }
        });
        let asked = inner.jobs.ask("lease a stream's partitions", inner.deadline(), PATIENCE, ask);
        // The call renews the worker's lease, so it must not outlive the client.
        inner.stop.run_until_cancelled(asked).await.unwrap_or(Err(Error::Closed))
    }

    /// Returns true when another worker or a checkpoint waits for this worker's tick, and false after `wait`.
    pub async fn await_demand(&self, clock: u64, wait: Duration) -> Result<bool, Error> {
        let wait = wait.min(PATIENCE / 2);
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let request = AwaitDemandRequest { worker: Some(self.worker), clock, wait_ms };
        let (inner, ask) = (&self.client.inner, |channel| async move {
            StreamServiceClient::new(channel).await_demand(request).await
        });
        let asked = inner.jobs.ask("wait for other workers", inner.deadline() + wait, PATIENCE, ask);
        Ok(inner.stop.run_until_cancelled(asked).await.unwrap_or(Err(Error::Closed))?.wanted)
    }
}
