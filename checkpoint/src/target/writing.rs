//! A checkpoint in the making.
//!
//! It walks: a mark -> no files are being pruned -> files are put, by whoever -> the mark anew -> no files are being pruned -> all
//! files are there -> the manifest -> (was it paused? then all files once more, or the manifest goes) -> the mark goes.
//!
//! Why again: whoever was paused for so long that its mark grew stale may have lost files to a prune. It sees that, since a prune that
//! did not see the mark made its own before.
//!
//! Not here: marks themselves (`marks`), the files (`put`), keeping a mark young (`kept`).

use std::time::{Duration, Instant};

use super::coding::encode_manifest;
use super::directory::sync_folder;
use super::inventory::look_at_files;
use super::manifests::{manifest_path, remove_manifest};
use super::marks::{Mark, MarkKind};
use super::put::create_manifest;
use super::{Target, TargetError};
use crate::manifest::{Content, FileEntry};
use crate::name::CheckpointName;

/// For a prune to end that is under way.
pub(super) const PRUNE_WAIT_MAX: Duration = Duration::from_mins(2);
/// Between two looks at it.
const PRUNE_LOOK_EVERY: Duration = Duration::from_millis(200);
/// Between two looks at the mark's age, while the files are looked at.
const KEEP_YOUNG_EVERY: Duration = Duration::from_secs(10);

/// A checkpoint that is being written: while its mark is young no prune takes files away. Files may be put by other processes too.
///
/// Invariants:
/// - files are safe from prunes only while the mark is young: renew it at least every other minute, or have it kept young
///   ([`Target::begin_kept`]);
/// - dropping it leaves the mark, which grows stale: whoever died looks the same.
#[derive(Debug)]
pub struct Writing {
    target: Target,
    name: CheckpointName,
    mark: Mark,
    /// The request that creates the manifest was sent.
    is_sent: bool,
}

impl Writing {
    pub(crate) async fn begin_within(
        target: &Target,
        name: &CheckpointName,
        wait_max: Duration,
    ) -> Result<Writing, TargetError> {
        Writing::begin_unless(target, name, wait_max, std::future::pending()).await
    }

    /// Removes its marker and returns the error of `cancelled`, if that comes first.
    pub(super) async fn begin_unless(
        target: &Target,
        name: &CheckpointName,
        wait_max: Duration,
        cancelled: impl Future<Output = TargetError>,
    ) -> Result<Writing, TargetError> {
        if target.has(name).await? {
            return Err(TargetError::Exists { target: target.url.to_string(), name: name.clone() });
        }
        let mark = Mark::put(target, MarkKind::Writing, name.as_str()).await?;
        let mut writing = Writing { target: target.clone(), name: name.clone(), mark, is_sent: false };
        let begun = async {
            writing.mark.keeps_what_is_there(target).await?;
            tokio::select! {
                waited = writing.wait_for_prunes(wait_max) => waited,
                error = cancelled => Err(error),
            }
        };
        match begun.await {
            Ok(()) => Ok(writing),
            Err(error) => {
                // Its own error is the one to hear of. A mark that stays grows stale.
                let _ = writing.abandon().await;
                Err(error)
            }
        }
    }

    /// Where it goes.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// What it will be called.
    #[must_use]
    pub fn name(&self) -> &CheckpointName {
        &self.name
    }

    /// Keeps the mark young.
    ///
    /// # Errors
    /// The store fails. The mark is as old as it was.
    pub async fn renew(&mut self) -> Result<(), TargetError> {
        self.mark.renew(&self.target).await.map(drop)
    }

    /// The end of [`Writing::finish`] alone.
    #[cfg(test)]
    pub(crate) async fn look_back_at(&mut self, content: &Content) -> Result<(), TargetError> {
        self.look_back(&content.files()).await
    }

    /// As if this process had been paused.
    #[cfg(test)]
    pub(crate) fn make_old(&mut self, age: Duration) {
        self.mark.make_old(&self.target, age);
    }

    /// With a young mark: until nobody prunes who may not have seen it.
    async fn wait_for_prunes(&mut self, wait_max: Duration) -> Result<(), TargetError> {
        let began = Instant::now();
        loop {
            let now = self.mark.store_time(&self.target).await?;
            let (young, _) = MarkKind::Pruning.marks(&self.target, now).await?;
            let Some(path) = young.into_iter().next() else { return Ok(()) };
            let waited = began.elapsed();
            if waited >= wait_max {
                let target = self.target.url.to_string();
                return Err(TargetError::Pruning { target, path, seconds: waited.as_secs() });
            }
            tokio::time::sleep(PRUNE_LOOK_EVERY.min(wait_max)).await;
            if !self.mark.keep_young(&self.target).await? {
                self.renew().await?;
            }
        }
    }

    /// Makes it a checkpoint: sees that every file is there with its length, and creates the manifest. When this returns it is
    /// durable. The mark goes, unless a bucket failed to create the manifest: a request that nobody waits for any more may still be on its way.
    ///
    /// # Errors
    /// The content has another name; a file is missing or has another length; there is a checkpoint of this name already; the content
    /// contradicts itself; the store fails. There is no checkpoint then; of [`TargetError::Unsure`] alone, [`Target::has`] tells.
    pub async fn finish(mut self, content: &Content) -> Result<(), TargetError> {
        let created = self.create(content).await;
        if let Err(error) = &created
            && error.is_temporary()
            && self.is_sent
            && !self.target.is_directory()
        {
            return created;
        }
        let mark = self.mark.remove(&self.target).await;
        if let Err(error) = mark {
            // The checkpoint is what it is. The mark holds prunes up until it is stale.
            tracing::warn!(
                %error,
                "cannot remove the marker file of a checkpoint; prune deletes no files until it expires"
            );
        }
        created
    }

    async fn create(&mut self, content: &Content) -> Result<(), TargetError> {
        if content.name != self.name {
            let path = manifest_path(&self.name);
            let what = format!("it would be the manifest of {}", content.name);
            return Err(TargetError::Contradiction { target: self.target.url.to_string(), path, what });
        }
        let bytes = encode_manifest(&self.target, content).await?;
        let files = content.files();
        while !self.look_at(&files).await? {}
        // A file's writer may have failed to sync the folder.
        sync_folder(&self.target, "files").await?;
        self.is_sent = true;
        create_manifest(&self.target, content, bytes).await?;
        self.look_back(&files).await
    }

    /// Sees that the files are there, and that nobody can have begun to prune since. `false`: look again, this process was paused.
    async fn look_at(&mut self, files: &[FileEntry]) -> Result<bool, TargetError> {
        self.renew().await?;
        self.wait_for_prunes(PRUNE_WAIT_MAX).await?;
        let mut looking = std::pin::pin!(look_at_files(&self.target, files));
        loop {
            match tokio::time::timeout(KEEP_YOUNG_EVERY, &mut looking).await {
                Ok(looked) => return looked.map(|_| self.mark.is_young()),
                Err(_) if self.mark.keep_young(&self.target).await? => {}
                Err(_) => return Ok(false),
            }
        }
    }

    /// Whoever was paused between its look and the manifest may have created it when a prune had read the others: then the files are
    /// looked at once more, and the manifest goes when one is gone.
    async fn look_back(&mut self, files: &[FileEntry]) -> Result<(), TargetError> {
        if self.mark.is_young() {
            return Ok(());
        }
        let looked = async {
            while !self.look_at(files).await? {}
            Ok(())
        };
        match looked.await {
            Err(error @ (TargetError::Missing { .. } | TargetError::Length { .. })) => {
                remove_manifest(&self.target, &self.name).await?;
                Err(error)
            }
            looked => looked,
        }
    }

    /// Gives up. Files that were put stay until a prune.
    ///
    /// # Errors
    /// [`TargetError`]: the mark stays until it is stale.
    pub async fn abandon(self) -> Result<(), TargetError> {
        self.mark.remove(&self.target).await
    }
}
