//! The background task that renews a worker's lease.

use std::sync::Arc;
use std::time::Duration;

use evershard_proto::failure::Action;
use evershard_proto::v1::{RenewWorkerRequest, WorkerIdentity};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::context::Inner;
use crate::error::{Error, Refusal};
use crate::job_call::call;

const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A renewal also reports progress, and a job counts as stalled after 30 s without any.
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Keeps a worker's lease until `stop`, or until it is fenced.
pub(super) async fn renew(
    inner: std::sync::Weak<Inner>,
    identity: WorkerIdentity,
    lease_ms: u32,
    fenced: Arc<Mutex<Option<Refusal>>>,
    stop: CancellationToken,
) {
    let every = Duration::from_millis(u64::from(lease_ms / 4)).clamp(INTERVAL_MIN, INTERVAL_MAX);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(every) => {}
        }
        let Some(inner) = inner.upgrade() else { return };
        let report = Some(inner.pace.lock().clone());
        let request = &RenewWorkerRequest { worker: Some(identity), report };
        let asked =
            call(
                &inner,
                "renew a worker",
                |mut client| async move { client.renew_worker(request.clone()).await },
            );
        let told = tokio::select! {
            () = stop.cancelled() => return,
            told = asked => told,
        };
        match told {
            Ok(_) => {}
            Err(Error::Refused(refusal)) if refusal.kind.action() == Action::Rejoin => {
                *fenced.lock() = Some(refusal);
                return;
            }
            Err(error) => {
                tracing::warn!(rank = identity.rank, epoch = identity.epoch, %error, "the worker's lease was not renewed");
            }
        }
    }
}
