//! The marker by which a restore keeps prunes from deleting its checkpoint.
//!
//! A restore puts the marker before it reads the manifest. A prune looks for markers before it removes manifests, and again
//! before it removes files. So a restore either finds no checkpoint and changes nothing, or keeps its files to the end.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::marks::about_of;
use super::{Mark, MarkKind, StoreTime, Target, TargetError};
use crate::name::CheckpointName;

/// A restore needs only the right to read, so it waits no longer than this for its marker.
const STORE_WITHIN: Duration = Duration::from_secs(5);
const RENEW_EVERY: Duration = Duration::from_mins(1);

/// Dropping it removes the marker.
#[derive(Debug)]
pub struct Restoring {
    end: oneshot::Sender<()>,
    keeper: JoinHandle<()>,
}

impl Restoring {
    /// Marks a checkpoint as being restored, if the target can be written to.
    pub async fn begin(target: &Target, name: &CheckpointName) -> Self {
        let (end, ended) = oneshot::channel();
        let (put, is_put) = oneshot::channel();
        let keeper = target.tasks.spawn(keep(target.clone(), name.clone(), put, ended));
        if !matches!(tokio::time::timeout(STORE_WITHIN, is_put).await, Ok(Ok(()))) {
            tracing::info!(%name, "cannot mark the checkpoint as being restored; do not prune it meanwhile");
        }
        Restoring { end, keeper }
    }

    /// Like dropping it, but waits for the marker to go.
    pub async fn end(self) {
        drop(self.end);
        // The removal continues after a timeout.
        let _ = tokio::time::timeout(STORE_WITHIN, self.keeper).await;
    }
}

async fn keep(
    target: Target,
    name: CheckpointName,
    put: oneshot::Sender<()>,
    mut ended: oneshot::Receiver<()>,
) {
    let Ok(mut mark) = Mark::put(&target, MarkKind::Restoring, name.as_str()).await else { return };
    // The restore may have stopped waiting.
    let _ = put.send(());
    while tokio::time::timeout(RENEW_EVERY, &mut ended).await.is_err() {
        if let Err(error) = mark.renew(&target).await {
            tracing::warn!(%error, "cannot renew the marker file that protects a restore from pruning");
        }
    }
    if let Err(error) = mark.remove(&target).await {
        tracing::warn!(%error, "cannot remove the marker file of a restore; its checkpoint stays until that expires");
    }
}

/// The checkpoints that are being restored, and the paths of the markers whose restores have died.
pub(crate) async fn being_restored(
    target: &Target,
    now: StoreTime,
) -> Result<(Vec<CheckpointName>, Vec<String>), TargetError> {
    let (young, stale) = MarkKind::Restoring.marks(target, now).await?;
    let names = young.iter().filter_map(|path| about_of(path.rsplit('/').next()?)?.parse().ok());
    Ok((names.collect(), stale))
}
