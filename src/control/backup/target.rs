//! Opening checkpoint targets, and reporting their errors.

use evershard_checkpoint::target::{Target, TargetError};
use evershard_proto::v1::ErrorKind;

use crate::config::ServerConfig;
use crate::error::RequestError;

/// Opens a target, on a thread that may block.
pub(crate) async fn create_target(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    let url = allowed(config, url)?;
    let opened = tokio::task::spawn_blocking(move || Target::create(&url)).await;
    let opened = opened.map_err(|_| RequestError::new(ErrorKind::Internal, "opening the target panicked"))?;
    opened.map_err(|error| target_error(&error))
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
        TargetError::Url { .. } | TargetError::Unknown { .. } => ErrorKind::Invalid,
        TargetError::Exists { .. } => ErrorKind::Conflict,
        TargetError::Store { .. } | TargetError::Pruning { .. } | TargetError::Unsure { .. } => {
            ErrorKind::Unavailable
        }
        TargetError::Unconditional { .. } => ErrorKind::Invalid,
        _ => ErrorKind::Corrupt,
    };
    RequestError::new(kind, error.to_string())
}

/// Opens a target that is there, on a thread that may block.
pub(crate) async fn open_target(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    open(allowed(config, url)?).await
}

/// The node's own archive needs no `checkpoint_prefixes`.
pub(crate) async fn open_archive(config: &ServerConfig, url: &str) -> Result<Target, RequestError> {
    if url == config.archive { open(url.to_owned()).await } else { open_target(config, url).await }
}

async fn open(url: String) -> Result<Target, RequestError> {
    let opened = tokio::task::spawn_blocking(move || Target::open(&url)).await;
    let opened = opened.map_err(|_| RequestError::new(ErrorKind::Internal, "opening the target panicked"))?;
    opened.map_err(|error| target_error(&error))
}
