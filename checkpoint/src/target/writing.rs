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

use super::marks::{Mark, MarkKind};
use super::{Target, TargetError};
use crate::manifest::{Content, FileEntry};
use crate::name::CheckpointName;

/// For a prune to end that is under way.
const PRUNE_WAIT_MAX: Duration = Duration::from_secs(120);
/// Between two looks at it.
const PRUNE_LOOK_EVERY: Duration = Duration::from_millis(200);
/// Files that are looked at before the mark's age is.
const LOOKS_BETWEEN_RENEWALS: usize = 4096;

/// A checkpoint that is being written: while its mark is young no prune takes files away. Files may be put by other processes too.
///
/// Invariants:
/// - a file may be taken for "there already" only while the mark is young: renew it at least every other minute, or have it kept young
///   ([`Writing::keep_young`]);
/// - dropping it leaves the mark, which grows stale: whoever died looks the same.
#[derive(Debug)]
pub struct Writing {
    target: Target,
    name: CheckpointName,
    mark: Mark,
}

impl Target {
    /// Begins a checkpoint. Waits until files are no longer being pruned.
    ///
    /// # Errors
    /// There is one of this name already; files are being pruned for too long; or the store fails.
    pub async fn begin(&self, name: &CheckpointName) -> Result<Writing, TargetError> {
        self.begin_within(name, PRUNE_WAIT_MAX).await
    }

    pub(crate) async fn begin_within(
        &self,
        name: &CheckpointName,
        wait_max: Duration,
    ) -> Result<Writing, TargetError> {
        if self.has(name).await? {
            return Err(TargetError::Exists { target: self.url.to_string(), name: name.clone() });
        }
        let mark = self.put_mark(MarkKind::Writing, name.as_str()).await?;
        let mut writing = Writing { target: self.clone(), name: name.clone(), mark };
        let begun = async {
            self.keeps_what_is_there(&writing.mark).await?;
            writing.wait_for_prunes(wait_max).await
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

    /// Makes a checkpoint of files that were put without [`Target::begin`]. It is whole or it is none, but a prune at the same time may
    /// have taken old files that it builds upon: it fails then.
    ///
    /// # Errors
    /// As [`Writing::finish`], and as [`Target::begin`].
    pub async fn finish(&self, content: &Content) -> Result<(), TargetError> {
        self.begin(&content.name).await?.finish(content).await
    }
}

impl Writing {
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
        self.target.renew_mark(&mut self.mark).await.map(drop)
    }

    /// The end of [`Writing::finish`] alone.
    #[cfg(test)]
    pub(crate) async fn look_back_at(&mut self, content: &Content) -> Result<(), TargetError> {
        self.look_back(&content.files()).await
    }

    /// As if this process had been paused.
    #[cfg(test)]
    pub(crate) fn make_old(&mut self, age: Duration) {
        self.target.make_old(&mut self.mark, age);
    }

    /// With a young mark: until nobody prunes who may not have seen it.
    async fn wait_for_prunes(&mut self, wait_max: Duration) -> Result<(), TargetError> {
        let began = Instant::now();
        loop {
            let now = self.target.store_time(&self.mark).await?;
            let (young, _) = self.target.marks(MarkKind::Pruning, now).await?;
            let Some(path) = young.into_iter().next() else { return Ok(()) };
            let waited = began.elapsed();
            if waited >= wait_max {
                let target = self.target.url.to_string();
                return Err(TargetError::Pruning { target, path, seconds: waited.as_secs() });
            }
            tokio::time::sleep(PRUNE_LOOK_EVERY.min(wait_max)).await;
            if !self.target.keep_young(&mut self.mark).await? {
                self.renew().await?;
            }
        }
    }

    /// Makes it a checkpoint: sees that every file is there with its length, and creates the manifest. When this returns it is
    /// durable. The mark goes, unless a bucket failed: a request that nobody waits for any more may still be on its way.
    ///
    /// # Errors
    /// The content has another name; a file is missing or has another length; there is a checkpoint of this name already; the content
    /// contradicts itself; the store fails. There is no checkpoint then; of [`TargetError::Unsure`] alone, [`Target::has`] tells.
    pub async fn finish(mut self, content: &Content) -> Result<(), TargetError> {
        let created = self.create(content).await;
        if let Err(error) = &created
            && error.is_of_the_store()
            && !self.target.is_directory()
        {
            return created;
        }
        let mark = self.target.remove_mark(self.mark).await;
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
            let path = Target::manifest_path(&self.name);
            let what = format!("it would be the manifest of {}", content.name);
            return Err(TargetError::Contradiction { target: self.target.url.to_string(), path, what });
        }
        let bytes = self.target.encode_manifest(content)?;
        let files = content.files();
        while !self.look_at(&files).await? {}
        // Some were found there, perhaps when whoever had put them had not synced the folder yet, or could not.
        self.target.sync_folder("files").await?;
        self.target.create_manifest(content, bytes).await?;
        self.look_back(&files).await
    }

    /// Sees that the files are there, and that nobody can have begun to prune since. `false`: look again, this process was paused.
    async fn look_at(&mut self, files: &[FileEntry]) -> Result<bool, TargetError> {
        self.renew().await?;
        self.wait_for_prunes(PRUNE_WAIT_MAX).await?;
        for some in files.chunks(LOOKS_BETWEEN_RENEWALS) {
            self.target.look_at_files(some).await?;
            if !self.target.keep_young(&mut self.mark).await? {
                return Ok(false);
            }
        }
        Ok(self.mark.is_young())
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
                self.target.remove_manifest(&self.name).await?;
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
        self.target.remove_mark(self.mark).await
    }
}
