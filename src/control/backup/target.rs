//! Opening checkpoint targets, and reporting their errors.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_node::error::RequestError;
use evershard_proto::v1::ErrorKind;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Health reports a schedule, a prune or the archive that has made no progress for this long. Its requests are still retried.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(30);
/// How long a node that stops waits for its markers to be removed.
const MARKERS_REMOVED_WITHIN: Duration = Duration::from_secs(5);

/// Ends the work that has markers at targets when the node stops, and waits until they are removed.
#[derive(new)]
pub struct Markers {
    pub(super) stop: CancellationToken,
    #[new(default)]
    pub(super) tasks: TaskTracker,
}

impl Markers {
    /// Cancels `work` when the node stops.
    pub(super) async fn until_stop<T>(
        &self,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let stopping = || RequestError::new(ErrorKind::Unavailable, "the node is shutting down: try again");
        self.stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(stopping()))
    }

    pub async fn await_removed(self: Arc<Self>) {
        self.tasks.close();
        if tokio::time::timeout(MARKERS_REMOVED_WITHIN, self.tasks.wait()).await.is_err() {
            tracing::warn!("a checkpoint target does not answer: a marker file may stay until it expires");
        }
    }
}

/// Opens a target, on a thread that may block.
pub(crate) async fn create_target(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    open(allowed(config, url)?, Target::create).await
}

fn allowed(config: &ServerConfig, url: &str) -> Result<String, RequestError> {
    if config.allows_location(url) {
        return Ok(url.to_owned());
    }
    // The URL is not repeated: it may contain credentials.
    let prefixes = config.checkpoint_prefixes.join(", ");
    let what =
        format!("node {} allows checkpoints only under {prefixes} (checkpoint_prefixes)", config.node_id);
    Err(RequestError::new(ErrorKind::Invalid, what))
}

/// As the caller hears of it.
pub(crate) fn target_error(error: &TargetError) -> RequestError {
    let kind = match error {
        _ if error.is_damage() => ErrorKind::Corrupt,
        TargetError::Exists { .. } => ErrorKind::Conflict,
        TargetError::Store { .. } | TargetError::Pruning { .. } | TargetError::Unsure { .. } => {
            ErrorKind::Unavailable
        }
        _ => ErrorKind::Invalid,
    };
    RequestError::new(kind, error.to_string())
}

/// Describes work that last made progress at `since`, if that is too long ago, with the target's latest failure.
pub(super) fn stalled(target: Option<&Target>, since: Instant, now: Instant) -> Option<String> {
    let waited =
        now.saturating_duration_since(target.and_then(Target::advanced_at).unwrap_or(since).max(since));
    let cause = || target.and_then(|target| Some(format!("; {}: {}", target.url(), target.last_failure()?)));
    (waited >= STALLED_AFTER)
        .then(|| format!("no progress for {} s{}", waited.as_secs(), cause().unwrap_or_default()))
}

/// Opens a target that is there, on a thread that may block.
pub(crate) async fn open_target(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    open(allowed(config, url)?, Target::open).await
}

/// The node's own archive needs no `checkpoint_prefixes`.
pub(crate) async fn open_archive(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    if url == config.archive {
        open(url.to_owned(), Target::open).await
    } else {
        open_target(config, url).await
    }
}

pub(super) async fn open(
    url: String,
    how: fn(&str) -> Result<Target, TargetError>,
) -> Result<Target, RequestError> {
    let opened = tokio::task::spawn_blocking(move || how(&url)).await;
    let opened = opened.map_err(|_| RequestError::new(ErrorKind::Internal, "opening the target panicked"))?;
    opened.map_err(|error| target_error(&error))
}
