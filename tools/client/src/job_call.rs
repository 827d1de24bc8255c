//! Calls to the job service.

use std::time::{Duration, Instant};

use evershard_proto::limits::JOBS_REPLY_BYTES_MAX;
use evershard_proto::v1::job_service_client::JobServiceClient;
use tonic::{Response, Status};

use crate::Error;
use crate::asked::Asked;
use crate::context::Inner;

/// How long one node is waited for, beyond what it was asked to wait.
pub(crate) const PATIENCE: Duration = Duration::from_secs(6);

/// Asks the job service of whichever node answers for it, within the client's deadline.
pub(crate) async fn call<T, F>(
    inner: &Inner,
    operation: &str,
    ask: impl Fn(JobServiceClient<Asked>) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    call_within(inner, operation, inner.options.deadline, ask).await
}

/// The same within another time.
pub(crate) async fn call_within<T, F>(
    inner: &Inner,
    operation: &str,
    within: Duration,
    ask: impl Fn(JobServiceClient<Asked>) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let ask =
        |channel: Asked| ask(JobServiceClient::new(channel).max_decoding_message_size(JOBS_REPLY_BYTES_MAX));
    inner.jobs.ask(operation, Instant::now() + within, PATIENCE, ask).await
}
