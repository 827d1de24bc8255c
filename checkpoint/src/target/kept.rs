//! A checkpoint in the making whose mark a task keeps young.
//!
//! Not here: what the mark is for (`writing`).

use std::time::Duration;

use tokio::sync::oneshot;

use super::manifests::manifest_path;
use super::writing::PRUNE_WAIT_MAX;
use super::{Cause, Target, TargetError, Writing};
use crate::manifest::Content;
use crate::name::CheckpointName;

/// Between two renewals. Several fit in, before anybody takes the mark for stale.
const RENEW_EVERY: Duration = Duration::from_mins(1);

/// Without a manifest, the checkpoint is given up.
type Asked = (Option<Box<Content>>, oneshot::Sender<Result<(), TargetError>>);

/// A checkpoint in the making.
///
/// Invariant: dropping it gives the checkpoint up, and takes the mark away: no prune waits for somebody who went another way.
#[derive(Debug)]
pub struct KeptWriting {
    finish: oneshot::Sender<Asked>,
    target: String,
}

impl KeptWriting {
    pub(super) async fn begin(target: Target, name: CheckpointName) -> Result<Self, TargetError> {
        let ((finish, asked), (mut ready, begun)) = (oneshot::channel(), oneshot::channel());
        let (url, path) = (target.url().to_owned(), manifest_path(&name));
        target.tasks.clone().spawn(async move {
            let cancelled = async {
                ready.closed().await;
                gone(target.url(), manifest_path(&name))
            };
            // If the caller is gone, `keep` notices that too.
            match Writing::begin_unless(&target, &name, PRUNE_WAIT_MAX, cancelled).await {
                Ok(writing) => {
                    let _ = ready.send(Ok(()));
                    keep(writing, asked, RENEW_EVERY).await;
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        });
        begun.await.unwrap_or_else(|_| Err(gone(&url, path)))?;
        Ok(KeptWriting { finish, target: url })
    }

    /// As [`Writing::finish`]. It goes on to its end, also when nobody waits for it any more.
    ///
    /// # Errors
    /// As [`Writing::finish`].
    pub async fn finish(self, content: &Content) -> Result<(), TargetError> {
        let (reply, done) = oneshot::channel();
        let is_asked = self.finish.send((Some(Box::new(content.clone())), reply)).is_ok();
        let gone = || gone(&self.target, manifest_path(&content.name));
        if is_asked { done.await.unwrap_or_else(|_| Err(gone())) } else { Err(gone()) }
    }

    /// Like dropping it, but waits for the marker to go.
    pub(crate) async fn abandon(self) {
        let (reply, done) = oneshot::channel();
        if self.finish.send((None, reply)).is_ok() {
            // The task drops `reply` when it ends.
            let _ = done.await;
        }
    }
}

fn gone(target: &str, path: String) -> TargetError {
    let reason = "the task that keeps the mark has ended".to_owned();
    TargetError::Store { target: target.to_owned(), action: "write", path, reason, cause: Cause::Other }
}

async fn keep(mut writing: Writing, mut asked: oneshot::Receiver<Asked>, every: Duration) {
    loop {
        tokio::select! {
            asked = &mut asked => {
                if let Ok((Some(content), reply)) = asked {
                    // Who does not wait any more does not hear of it.
                    let _ = reply.send(writing.finish(&content).await);
                } else if let Err(error) = writing.abandon().await {
                    tracing::warn!(
                        %error,
                        "cannot remove the marker file of an aborted checkpoint; prune deletes no files \
                         until it expires"
                    );
                }
                return;
            }
            () = tokio::time::sleep(every) => {
                if let Err(error) = writing.renew().await {
                    tracing::warn!(
                        %error,
                        "cannot renew the marker file that protects a checkpoint in progress from pruning"
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::{Mark, MarkKind};
    use crate::testing::{content_of, directory, put_rows, rows_of};

    #[tokio::test]
    async fn a_mark_is_renewed_and_goes_with_whoever_made_it() {
        let (home, target) = directory();
        let name = "new".parse().expect("a name");
        let marks = || std::fs::read_dir(home.path().join("writing")).map_or(0, Iterator::count);
        let modified = || {
            let entry = std::fs::read_dir(home.path().join("writing")).expect("a folder").next();
            entry
                .expect("a mark")
                .expect("an entry")
                .metadata()
                .and_then(|meta| meta.modified())
                .expect("a time")
        };
        let writing = target.begin(&name).await.expect("begun");
        let (finish, asked) = oneshot::channel();
        tokio::spawn(keep(writing, asked, Duration::from_millis(20)));
        let first = modified();
        while modified() == first {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(finish);
        while marks() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // Dropped while it waits for a prune.
        let pruning = Mark::put(&target, MarkKind::Pruning, "").await.expect("a mark");
        tokio::select! {
            _ = target.begin_kept(&name) => panic!("somebody prunes"),
            () = tokio::time::sleep(Duration::from_millis(50)) => {}
        }
        target.markers_removed().await;
        assert_eq!(marks(), 0, "a node that stops waits for these tasks, and not for the prune");
        pruning.remove(&target).await.expect("removed");
        let kept = target.begin_kept(&name).await.expect("begun");
        let run = put_rows(&target, 1, [(7, [7.0; 3])]).await.expect("put");
        let content = content_of(&target, "new", 9, vec![run]).await.expect("put");
        kept.finish(&content).await.expect("a checkpoint");
        assert_eq!((rows_of(&target, "new").await.expect("whole"), marks()), (1, 0));
    }
}
