//! Removes checkpoints that no rule keeps, and collects the files that no checkpoint needs any more.
//!
//! A prune walks: manifests -> which stay ([`Keep`]) -> the others' manifests go -> a mark -> who writes? -> manifests again -> files
//! that none of them names -> its mark goes.
//!
//! Invariants:
//! - a file goes only when every manifest that was there after the mark was read, and none names it. A manifest that cannot be read may
//!   need any file: then none goes;
//! - while somebody writes a checkpoint no file goes: it may build upon files that nobody names yet, or no longer. Who begins to write
//!   waits for the mark (`crate::target`, the marks);
//! - a checkpoint that is being restored stays, and so do its files if its manifest went just as the restore began;
//! - a manifest is gone durably before a file is touched. So a death at any point leaves whole checkpoints, and files that a later prune
//!   collects;
//! - memory is bounded by one manifest at a time, and the names of the files that are needed.
//!
//! Not here: marks (`crate::target`).

mod choose;
mod plan;
mod spare;
mod summary;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod weeks;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use futures_util::{StreamExt, stream};

use crate::hash::FileHash;
use crate::manifest::{Content, FileKind};
use crate::name::CheckpointName;
use crate::target::directory::{remove_staged, sync_folder};
use crate::target::manifests::{manifest_names, remove_manifest};
use crate::target::{
    BRIEF, Mark, MarkKind, StoreTime, Target, TargetError, Unneeded, being_restored, branches, remove_stale,
};
pub use choose::{choose, surplus_copies};
pub use plan::{Keep, KeepError};
pub use summary::{SCHEDULED_BY, Saved, Summary, mark_abandoned};

/// What a put left that died is no longer written to after this long, whatever the grace.
const STAGED_GRACE_MIN: Duration = Duration::from_hours(1);
/// Files that are removed at a time. The mark's age is looked at before each such batch.
const REMOVED_AT_ONCE: usize = 32;

/// How a target is pruned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruneOptions {
    /// Which checkpoints stay.
    pub keep: Keep,
    /// Files that were put less long ago stay, whoever needs them. None is needed: marks protect what is being written.
    pub grace: Duration,
}

/// What a prune did, or would do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// Checkpoints that stay, the newest first.
    pub kept: Vec<CheckpointName>,
    /// Checkpoints that went, the newest first.
    pub removed: Vec<CheckpointName>,
    /// Files that went.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Why files that nobody needs were left to a later prune.
    pub files_left: Option<FilesLeft>,
    /// Manifests that cannot be read, and why. They stay.
    pub broken: Vec<(CheckpointName, String)>,
    /// Those of `kept` whose date is in the future.
    pub misdated: Vec<CheckpointName>,
    /// Those of `kept` that stay only because they are being restored.
    pub restoring: Vec<CheckpointName>,
}

impl PruneReport {
    async fn spare_restored(&mut self, target: &Target) -> Result<(), TargetError> {
        if self.removed.is_empty() {
            return Ok(());
        }
        let (restored, _) = being_restored(target, StoreTime::of_this_machine()).await?;
        self.restoring = self.removed.extract_if(.., |name| restored.contains(name)).collect();
        self.kept.extend(self.restoring.iter().cloned());
        Ok(())
    }
}

/// Why no file was touched, or not all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilesLeft {
    /// A checkpoint is in the making.
    #[error(
        "a checkpoint is being written ({mark}): files are left to the next prune. If its writer has died, \
         prune again in ten minutes"
    )]
    Writing {
        /// Whose mark.
        mark: String,
    },
    /// A restore has begun just as its checkpoint was removed.
    #[error("checkpoint {name} is being restored: files are left to the next prune")]
    Restoring {
        /// Its name.
        name: CheckpointName,
    },
    /// A manifest cannot be read: it may need any file.
    #[error("a manifest cannot be read: no file is touched until it is removed or repaired")]
    Broken,
    /// This process stood still for so long that its mark may have been taken for stale.
    #[error("this prune or its target was paused for too long: the other files are left to the next")]
    Paused,
    /// Whoever prunes was told to stop.
    #[error("this prune was stopped: the other files are left to the next")]
    Stopped,
}

/// Reads all manifests, one at a time, and gives each to `take`, or why it cannot be read. `take` may stop that.
async fn read(
    target: &Target,

    mut take: impl FnMut(CheckpointName, Result<Content, String>) -> Result<(), FilesLeft>,
) -> Result<Result<(), FilesLeft>, TargetError> {
    for name in manifest_names(target).await? {
        let taken = match target.get_manifest(&name).await {
            Err(error) if error.is_no_checkpoint() => Ok(()),
            Err(error) if error.is_of_the_store() => return Err(error),
            read => take(name, read.map_err(|error| error.to_string())),
        };
        if taken.is_err() {
            return Ok(taken);
        }
    }
    Ok(Ok(()))
}

/// What the rules say of the checkpoints that are there.
async fn decide(target: &Target, keep: Keep) -> Result<PruneReport, TargetError> {
    let mut whole = Vec::new();
    let mut broken = Vec::new();
    let take = |name: CheckpointName, content: Result<Content, String>| {
        match content {
            Ok(content) => whole.push(Summary { name, ..Summary::of(&content) }),
            Err(why) => broken.push((name, why)),
        }
        Ok(())
    };
    // This `take` never stops it.
    let _ = read(target, take).await?;
    whole.sort_by(|a, b| (b.rank, &b.name).cmp(&(a.rank, &a.name)));
    mark_abandoned(&mut whole, &branches(target).await?);
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    Ok(PruneReport { broken, ..choose::choose_in_each_line(&whole, keep, now_ms) })
}

/// The files that checkpoints need, those in `but` left out; or why that cannot be known.
async fn needed(
    target: &Target,

    but: &[CheckpointName],
    mut watch: impl FnMut() -> ControlFlow<()>,
) -> Result<Result<BTreeSet<(FileKind, FileHash)>, FilesLeft>, TargetError> {
    let but: BTreeSet<&CheckpointName> = but.iter().collect();
    let mut needed = BTreeSet::new();
    let take = |name, content: Result<Content, String>| {
        let content = content.or(Err(FilesLeft::Broken))?;
        if !but.contains(&name) {
            needed.extend(content.files().iter().map(|file| (file.kind, file.hash)));
        }
        watch().continue_value().ok_or(FilesLeft::Stopped)
    };
    Ok(read(target, take).await?.map(|()| needed))
}

/// What a prune would do. Changes nothing.
///
/// # Errors
/// The store fails.
pub async fn plan(target: &Target, options: &PruneOptions) -> Result<PruneReport, TargetError> {
    let mut report = decide(target, options.keep).await?;
    report.spare_restored(target).await?;
    let now = StoreTime::of_this_machine();
    let (writing, _) = MarkKind::Writing.marks(target, now).await?;
    if let Some(mark) = writing.into_iter().next() {
        report.files_left = Some(FilesLeft::Writing { mark });
        return Ok(report);
    }
    let needed = match needed(target, &report.removed, || ControlFlow::Continue(())).await? {
        Ok(needed) => needed,
        Err(left) => {
            report.files_left = Some(left);
            return Ok(report);
        }
    };
    for file in Unneeded::list(target, &needed, now, options.grace).await? {
        report.files += 1;
        report.bytes += file.bytes;
    }
    Ok(report)
}

/// Prunes a target. `watch` hears now and then what was done, and may stop it: the mark goes, and the files that are left are a later
/// prune's.
///
/// # Errors
/// The store fails. What is left then is whole, and a later prune goes on.
pub async fn prune(
    target: &Target,
    options: &PruneOptions,
    watch: impl FnMut(&PruneReport) -> ControlFlow<()>,
) -> Result<PruneReport, TargetError> {
    let report = decide(target, options.keep).await?;
    carry_out(target, report, options.grace, watch).await
}

/// Removes these checkpoints, whatever a rule would say, and collects files as [`prune`] does.
///
/// # Errors
/// As [`prune`].
pub async fn remove(
    target: &Target,
    names: &[CheckpointName],
    watch: impl FnMut(&PruneReport) -> ControlFlow<()>,
) -> Result<PruneReport, TargetError> {
    let report = PruneReport { removed: names.to_vec(), ..PruneReport::default() };
    carry_out(target, report, Duration::ZERO, watch).await
}

async fn carry_out(
    target: &Target,
    mut report: PruneReport,
    grace: Duration,
    mut watch: impl FnMut(&PruneReport) -> ControlFlow<()>,
) -> Result<PruneReport, TargetError> {
    report.spare_restored(target).await?;
    for name in &report.removed {
        remove_manifest(target, name).await?;
    }
    // Before a file goes: a manifest that came back after a crash of the machine would be of files that are not there.
    sync_folder(target, "manifests").await?;
    let mut mark = Mark::put(target, MarkKind::Pruning, BRIEF).await?;
    let collected = collect(target, &mut mark, grace, &mut report, &mut watch).await;
    // A removal that was cancelled may still be on its way, so the marker is left to expire.
    let is_cancelled = collected.as_ref().is_ok_and(|left| *left == Err(FilesLeft::Paused));
    let removed = if is_cancelled { Ok(()) } else { mark.remove(target).await };
    report.files_left = collected?.err();
    removed?;
    Ok(report)
}

/// Collects files under a mark.
async fn collect(
    target: &Target,
    mark: &mut Mark,
    grace: Duration,
    report: &mut PruneReport,
    watch: &mut impl FnMut(&PruneReport) -> ControlFlow<()>,
) -> Result<Result<(), FilesLeft>, TargetError> {
    let now = mark.store_time(target).await?;
    let (writing, died) = MarkKind::Writing.marks(target, now).await?;
    if let Some(mark) = writing.into_iter().next() {
        return Ok(Err(FilesLeft::Writing { mark }));
    }
    let (restored, abandoned) = being_restored(target, now).await?;
    for name in restored {
        if !target.has(&name).await? {
            return Ok(Err(FilesLeft::Restoring { name }));
        }
    }
    // Whoever wrote and ended since has its manifest there by now: marks are looked at first.
    let unneeded = async {
        match needed(target, &[], || watch(report)).await? {
            Ok(needed) => Unneeded::list(target, &needed, now, grace).await.map(Ok),
            Err(left) => Ok(Err(left)),
        }
    };
    let files = match mark.covering(target, unneeded).await.unwrap_or(Ok(Err(FilesLeft::Paused)))? {
        Ok(files) => files,
        Err(left) => return Ok(Err(left)),
    };
    for some in files.chunks(REMOVED_AT_ONCE) {
        if watch(report).is_break() {
            return Ok(Err(FilesLeft::Stopped));
        }

        let removals = stream::iter(some.to_vec())
            .map(|Unneeded { path, .. }| async move { target.remove(&path).await });
        // All are awaited: one that arrived after the marker is gone could delete a new checkpoint's file.
        let removals = removals.buffer_unordered(REMOVED_AT_ONCE).collect::<Vec<_>>();
        let Some(removed) = mark.covering(target, removals).await else { return Ok(Err(FilesLeft::Paused)) };
        removed.into_iter().collect::<Result<(), _>>()?;
        report.files += some.len() as u64;
        report.bytes += some.iter().map(|file| file.bytes).sum::<u64>();
    }
    let (_, stopped) = MarkKind::Pruning.marks(target, now).await?;
    for path in died.iter().chain(&stopped).chain(&abandoned) {
        remove_stale(target, path).await?;
    }
    remove_staged(target, grace.max(STAGED_GRACE_MIN)).await?;
    Ok(Ok(()))
}
