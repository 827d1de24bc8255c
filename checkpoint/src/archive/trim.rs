//! Removes what is archived and no checkpoint of the target can be replayed with any more.
//!
//! Invariants:
//! - of a group that checkpoints have, everything behind the earliest cut stays; of one that was replaced before all of them, nothing;
//! - of a group that may have been split off a checkpoint's shard, everything stays: a replay across the split starts at its beginning;
//! - of a group that is newer, and of a cluster that has no checkpoint here, everything stays: its checkpoints may be elsewhere, or still to
//!   come;
//! - the meta group keeps a state from before the oldest checkpoint was cut, and everything behind it. One that was replayed is as old as
//!   the one that it was made of;
//! - a manifest that cannot be read may be of any cut: then nothing goes.
//!
//! Not here: which checkpoints go (`crate::prune`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evershard_proto::cluster_version::CLUSTER_VERSION_LARGE_JOBS;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::error::ArchiveError;
use super::group::{Found, GroupArchive};
use super::segment::SegmentKind;
use crate::manifest::{Content, REPLAYED_SINCE};
use crate::target::Target;
use crate::target::archived::archived_groups;
use crate::target::manifests::{manifest_names, namespaces};

/// A checkpoint is cut before it is whole, and has the time of the latter. No upload takes longer.
const UPLOAD_MAX_MS: u64 = 24 * 60 * 60 * 1000;
/// No put is still on its way after so long: what it left is of somebody who died.
pub(super) const STAGED_FOR_MAX: Duration = Duration::from_hours(1);
/// Segments that are removed at a time.
const REMOVED_AT_ONCE: usize = 16;
/// The meta group's.
const META_GROUP: u64 = 0;

/// What went, or would go.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trimmed {
    /// Segments.
    pub segments: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Whether the archive has any log of the checkpoints' clusters.
    pub is_found: bool,
    /// The URLs to which those clusters archived whose log is not here, according to their checkpoints.
    pub elsewhere: BTreeSet<String>,
}

/// What the checkpoints of a cluster need.
#[derive(Debug, Default)]
struct Needed {
    /// By group, the earliest cut.
    cuts: BTreeMap<u64, u64>,
    /// Group, first key and last key of every shard.
    shards: BTreeSet<(u64, u64, u64)>,
    /// A lower group that no checkpoint has was replaced before all of them.
    horizon: u64,
    /// The meta group's last entry at the earliest cut.
    meta_index: u64,
    /// When the oldest was made, of those that do not record that.
    since_ms: u64,
    archives: BTreeSet<String>,
}

impl Needed {
    fn add(&mut self, content: &Content) {
        self.archives.extend(Some(content.archive.clone()).filter(|url| !url.is_empty()));
        for shard in &content.shards {
            let cut = self.cuts.entry(shard.group).or_insert(shard.cut);
            *cut = shard.cut.min(*cut);
            self.shards.insert((shard.group, shard.first_key, shard.last_key));
        }
        if let Some(history) = content.history {
            self.horizon = self.horizon.min(history.horizon);
            self.meta_index = self.meta_index.min(history.meta_index);
            return;
        }
        // Older manifests record neither. While splits ran one at a time, groups began to serve in the order of their numbers.
        let is_in_order = content.cluster_version < CLUSTER_VERSION_LARGE_JOBS && !content.is_replayed();
        let groups = content.shards.iter().map(|shard| shard.group);
        self.horizon = self.horizon.min(if is_in_order { groups.max() } else { groups.min() }.unwrap_or(0));
        // One that cannot be read may be of any time.
        let since_ms = content.metadata.get(REPLAYED_SINCE).map(|since_ms| since_ms.parse().unwrap_or(0));
        self.since_ms = self.since_ms.min(since_ms.unwrap_or(content.created_ms));
    }

    /// Whether an older group of some checkpoint has all keys of this one, and more.
    fn may_be_split_off(&self, group: u64) -> bool {
        let own = self.shards.range((group, 0, 0)..=(group, u64::MAX, u64::MAX)).next();
        own.is_some_and(|&(_, first, last)| {
            let mut older = self.shards.range(..(group, 0, 0));
            older.any(|&(_, start, end)| start <= first && last <= end && (start, end) != (first, last))
        })
    }
}

/// Removes from `archive`, or else from `checkpoints`, the log that no checkpoint at either needs. With `dry_run` it only says
/// what would go.
///
/// # Errors
/// The store fails; a manifest, or a state of the meta group, cannot be read. What went by then was not needed.
pub async fn trim(
    checkpoints: &Target,
    archive: Option<&Target>,
    dry_run: bool,
) -> Result<Trimmed, ArchiveError> {
    let roots = Vec::from_iter(archive.into_iter().chain([checkpoints]).cloned());
    trim_for(&roots, archive.unwrap_or(checkpoints), None, &mut |_, _| true, dry_run).await
}

/// Removes from the archive at `target` the log that no checkpoint under `roots` needs. With `floor`, it touches only that
/// checkpoint's log, and keeps what that checkpoint needs, even if it was deleted. Only checkpoints that `is_served` accepts
/// keep their log.
///
/// # Errors
/// As [`trim`].
pub async fn trim_for(
    roots: &[Target],
    target: &Target,
    floor: Option<&Content>,
    is_served: &mut (dyn FnMut(&Target, &Content) -> bool + Send),
    dry_run: bool,
) -> Result<Trimmed, ArchiveError> {
    let mut clusters: BTreeMap<String, Needed> = BTreeMap::new();
    let first =
        || Needed { since_ms: u64::MAX, horizon: u64::MAX, meta_index: u64::MAX, ..Needed::default() };
    let mut add = |content: &Content| clusters.entry(content.log_name()).or_insert_with(first).add(content);
    let mut scopes = Vec::new();
    for root in roots {
        // All namespaces share the archive.
        scopes.extend(namespaces(root).await?.into_iter().chain([root.clone()]));
    }
    for scope in &scopes {
        for name in manifest_names(scope).await? {
            match scope.get_manifest(&name).await {
                // A release stays for good, and would keep the log since then.
                Ok(content) if content.release.is_none() && is_served(scope, &content) => add(&content),
                Ok(_) => {}
                Err(error) if error.is_no_checkpoint() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    floor.into_iter().for_each(add);
    clusters.retain(|name, _| floor.is_none_or(|floor| floor.log_name() == *name));
    let mut trimmed = Trimmed::default();
    for (cluster, needed) in clusters {
        let groups = archived_groups(target, &cluster).await?;
        trimmed.is_found |= !groups.is_empty();
        if groups.is_empty() {
            trimmed.elsewhere.extend(needed.archives.iter().cloned());
        }
        for group in groups {
            let archive = GroupArchive::new(target, &cluster, group);
            if !dry_run {
                archive.tidy(STAGED_FOR_MAX).await?;
            }
            let found = archive.list(0, None).await?;
            let up_to = match needed.cuts.get(&group) {
                _ if group == META_GROUP => state_before(&archive, &found, &needed).await?,
                Some(_) if needed.may_be_split_off(group) => None,
                Some(cut) => Some(*cut),
                None => (group < needed.horizon).then_some(u64::MAX),
            };
            let Some(up_to) = up_to else { continue };
            // A state stands for what is up to it, and not for itself.
            let is_unneeded = |found: &Found| match found.kind {
                SegmentKind::Entries => found.last <= up_to,
                SegmentKind::State => found.last < up_to,
            };
            let unneeded: Vec<Found> = found.into_iter().filter(is_unneeded).collect();
            trimmed.segments += unneeded.len() as u64;
            trimmed.bytes += unneeded.iter().map(|found| found.bytes).sum::<u64>();
            if dry_run {
                continue;
            }
            let archive = &archive;
            let removals = unneeded.iter().map(|found| async move { archive.remove(found).await });
            let removals: Vec<_> = removals.collect();
            stream::iter(removals).buffer_unordered(REMOVED_AT_ONCE).try_collect::<()>().await?;
        }
    }
    Ok(trimmed)
}

/// The last state that was there when the oldest checkpoint was cut.
async fn state_before(
    archive: &GroupArchive,
    found: &[Found],
    needed: &Needed,
) -> Result<Option<u64>, ArchiveError> {
    for found in
        found.iter().rev().filter(|found| found.kind == SegmentKind::State && found.last <= needed.meta_index)
    {
        if archive.read(found).await?.until_ms.saturating_add(UPLOAD_MAX_MS) <= needed.since_ms {
            return Ok(Some(found.last));
        }
    }
    Ok(None)
}
