//! The record of the state that a job's workers keep outside the tables. For the Python package; not a stable interface.

use std::time::Duration;

use evershard_proto::v1::local_state_service_client::LocalStateServiceClient;
pub use evershard_proto::v1::{LocalState, ReadLocalStateReply, WatchLocalStateReply};
use evershard_proto::v1::{
    ReadLocalStateRequest, RestoreJobRequest, SetLocalStateRequest, WatchLocalStateRequest, WorkerIdentity,
};

use crate::job_call::PATIENCE;
use crate::{Client, Error, Worker};

/// The record of a job's rank 0. Unless `wanted_clock` is 0, the workers are asked to upload that state or a later one.
pub async fn read(client: &Client, job: &str, wanted_clock: u64) -> Result<ReadLocalStateReply, Error> {
    ask(client, ReadLocalStateRequest { job: job.to_owned(), wanted_clock, mirrored_rank: None }).await
}

/// `Some` while a node has yet to store the state of a stopped worker. It has that node's last error, if any.
pub async fn mirrored(client: &Client, job: &str, rank: u32) -> Result<Option<String>, Error> {
    let request = ReadLocalStateRequest { job: job.to_owned(), wanted_clock: 0, mirrored_rank: Some(rank) };
    Ok(ask(client, request).await?.mirrored)
}

async fn ask(client: &Client, request: ReadLocalStateRequest) -> Result<ReadLocalStateReply, Error> {
    let (inner, ask) = (&client.inner, |channel| {
        let request = request.clone();
        async move { LocalStateServiceClient::new(channel).read_local_state(request).await }
    });
    inner.jobs.ask("read a job's local state", inner.deadline(), PATIENCE, ask).await
}

/// Makes calls for a worker, also while that worker waits in a tick.
#[derive(Debug, Clone)]
pub struct LocalStates {
    pub(crate) client: Client,
    pub(crate) worker: WorkerIdentity,
    after_fencing: bool,
}

impl LocalStates {
    /// For this worker.
    #[must_use]
    pub fn of(worker: &Worker) -> Self {
        LocalStates { client: worker.client().clone(), worker: worker.identity(), after_fencing: false }
    }

    /// The same, but it also works once the worker is fenced, until its successor has set the record.
    #[must_use]
    pub fn after_fencing(&self) -> Self {
        LocalStates { after_fencing: true, ..self.clone() }
    }

    /// Returns the job and `tables` to its last complete scheduled checkpoint or recovery point, and returns that one's name.
    /// If it `is_automatic`, it neither undoes an operator's restore nor leaves the run's stage.
    pub async fn restore_job(&self, tables: Vec<String>, is_automatic: bool) -> Result<String, Error> {
        let request = RestoreJobRequest { worker: Some(self.worker), tables, is_automatic };
        Ok(crate::checkpoint::restore_job(&self.client.inner, request).await?.name)
    }

    /// Returns a rank's record when a checkpoint waits for its state, or after `wait`.
    pub async fn watch(&self, rank: u32, wait: Duration) -> Result<WatchLocalStateReply, Error> {
        let wait_ms = u32::try_from(wait.min(PATIENCE / 2).as_millis()).unwrap_or(u32::MAX);
        let request = WatchLocalStateRequest {
            worker: Some(self.worker),
            rank,
            wait_ms,
            after_fencing: self.after_fencing,
        };
        let (inner, ask) = (&self.client.inner, |channel| async move {
            LocalStateServiceClient::new(channel).watch_local_state(request).await
        });
        let asked = inner.jobs.ask("read a job's local state", inner.deadline() + wait, PATIENCE, ask);
        // The call renews the worker's lease, so it must not outlive the client.
        inner.stop.run_until_cancelled(asked).await.unwrap_or(Err(Error::Closed))
    }

    /// Replaces a record. CONFLICT unless its version follows the recorded one.
    pub async fn set(&self, state: LocalState) -> Result<(), Error> {
        let request = SetLocalStateRequest {
            worker: Some(self.worker),
            state: Some(state),
            after_fencing: self.after_fencing,
        };
        let (inner, ask) = (&self.client.inner, |channel| {
            let request = request.clone();
            async move { LocalStateServiceClient::new(channel).set_local_state(request).await }
        });
        inner.jobs.ask("record a job's local state", inner.deadline(), PATIENCE, ask).await.map(drop)
    }
}
