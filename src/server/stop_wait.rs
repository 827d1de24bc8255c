//! Delays a shutdown until workers have uploaded their local state.
//!
//! A preemption sends SIGTERM to servers and workers at once, and the workers' upload needs every shard. A node
//! cannot know whether the workers got the signal too, so while such a job keeps training, it waits the full time.

use std::sync::Arc;
use std::time::Duration;

use evershard_meta::{jobs, local_state};
use evershard_node::replica::MetaView;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The node stays this long after the last upload, so that a tick in flight ends, the worker removes the previous
/// state, and the other nodes learn of the upload. Those outside the meta group poll twice a second.
const LINGER: Duration = Duration::from_millis(1500);

/// Returns when no live worker has a state to upload, or after `limit`. The node serves as usual meanwhile.
pub(super) async fn wait_for_uploads(view: Arc<MetaView>, limit: Duration) {
    let has_keepers = view.meta_state().jobs.iter().any(local_state::is_kept);
    if limit.is_zero() || !has_keepers {
        return;
    }
    tracing::info!(
        limit_seconds = limit.as_secs(),
        "stopping: waiting for workers to upload their local state"
    );
    let began = Instant::now();
    let mut awaited_at = began;
    while awaited_at.elapsed() < LINGER {
        let job = awaited_job(&view);
        if job.is_some() {
            awaited_at = Instant::now();
        }
        if began.elapsed() >= limit {
            if let Some(job) = job {
                tracing::warn!(
                    %job,
                    "stopping without the job's current local state; if its workers are stopping too, raise \
                     --stop-wait-seconds"
                );
            }
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The name of a job whose live workers have a state that the cluster lacks.
fn awaited_job(view: &MetaView) -> Option<String> {
    let state = view.meta_state();
    let job = state.jobs.iter().find(|job| local_state::awaits_upload(job))?;
    Some(jobs::name_of(job).to_owned())
}
