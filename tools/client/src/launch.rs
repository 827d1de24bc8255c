//! The seats of torchrun's hosts. For the Python package; not a stable interface.

use std::time::Duration;

use evershard_proto::v1::launch_service_client::LaunchServiceClient;
pub use evershard_proto::v1::{AttendRequest, HostAction, LaunchState, Seating, Standing};

use crate::job_call::PATIENCE;
use crate::{Client, Error};

/// Renews a host's lease, records its action, and returns its standing.
pub async fn attend(client: &Client, request: &AttendRequest) -> Result<Standing, Error> {
    let inner = &client.inner;
    let wait = Duration::from_millis(request.wait_ms.into()).min(PATIENCE);
    let ask = |channel| async move { LaunchServiceClient::new(channel).attend(request.clone()).await };
    let asked = inner.jobs.ask("lease a seat", inner.deadline() + wait, PATIENCE, ask);
    // The call renews the host's lease, so it must not outlive the client.
    inner.stop.run_until_cancelled(asked).await.unwrap_or(Err(Error::Closed))
}

/// From now on, this client can join or remove a job, or drop a table, only while this round is running.
pub fn set_seating(client: &Client, seating: Seating) {
    client.inner.admin.seat.set(seating);
}

/// Fails with FENCED if the round of [`set_seating`] is over.
pub async fn check_seating(client: &Client) -> Result<(), Error> {
    client.inner.admin.check_seat().await
}
