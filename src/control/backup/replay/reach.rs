//! How far the archive can take a checkpoint: to the last time that the meta group and every shard have archived.

use std::time::Instant;

use evershard_checkpoint::archive::{GroupArchive, SegmentKind};
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_meta::namespaces;
use evershard_meta::state::META_GROUP;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{JobReach, Reach};
use evershard_shard::checkpoint::replay::ReplayError;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::point::{Point, state_at};
use crate::backup::create::content::job_entry;
use crate::backup::lineage::{began_at, has_ended, split_of};

const GROUPS_AT_ONCE: usize = 8;

pub(super) async fn of(archive: &Target, content: &Content, scope: &Scope) -> Result<Reach, ReplayError> {
    let first_ms = content.date_ms();
    let (last_ms, missing) = last_time(archive, content).await?;
    let last_ms = last_ms.max(first_ms);
    let mut jobs = content.jobs.clone();
    if last_ms > first_ms {
        let meta = GroupArchive::new(archive, &content.log_name(), META_GROUP);
        let (state, _) = state_at(&meta, Point::Time(last_ms), Instant::now()).await?;
        jobs = namespaces::view(&state, scope).jobs.iter().map(job_entry).collect();
    }
    let jobs = jobs.into_iter().map(|job| JobReach {
        first_step: content.jobs.iter().find(|then| then.number == job.number).map_or(0, |then| then.step),
        last_step: job.step,
        name: job.name,
    });
    Ok(Reach { first_ms, last_ms, jobs: jobs.collect(), missing })
}

/// The last time that can be reached. If a gap is the reason, also what is missing.
async fn last_time(archive: &Target, content: &Content) -> Result<(u64, String), ReplayError> {
    let log = |group| GroupArchive::new(archive, &content.log_name(), group);
    let (meta, group) = (log(META_GROUP), content.shards.first().map_or(0, |shard| shard.group));
    // A state may have been uploaded without the entries before it.
    let last = meta
        .list(0, None)
        .await?
        .into_iter()
        .max_by_key(|found| (found.kind == SegmentKind::Entries, found.last));
    let after =
        last.map_or(0, |found| found.first.saturating_sub((found.kind == SegmentKind::Entries).into()));
    let (_, mut last_ms) = meta.end_after(after).await?;
    let (mut state, _) = state_at(&meta, Point::Last, Instant::now()).await?;
    if has_ended(&state, group) || state.restore.as_ref().is_some_and(|restore| restore.committed) {
        let (at_restore, restored_ms) = state_at(&meta, Point::Replaced { group }, Instant::now()).await?;
        (state, last_ms) = (at_restore, restored_ms.saturating_sub(1));
    }
    // Each with the entry after which its log is needed, and the time until which its parent's log is enough.
    let mut groups = Vec::from_iter(content.shards.iter().map(|shard| (shard.group, shard.cut, 0)));
    // The earliest gap: the time before it, its group, and its first entry.
    let mut gap: Option<(u64, u64, u64)> = None;
    while !groups.is_empty() {
        let end = |(group, after, _)| {
            let log = log(group);
            async move { log.end_after(after).await }
        };
        let ends: Vec<_> =
            stream::iter(groups.clone()).map(end).buffered(GROUPS_AT_ONCE).try_collect().await?;
        for ((group, _, parent_ms), (index, until_ms)) in std::mem::take(&mut groups).into_iter().zip(ends) {
            let Some(split) = split_of(&state, group).filter(|split| index >= split.frozen_at) else {
                let end_ms = until_ms.max(parent_ms);
                if log(group).has_gap_at(index + 1).await? {
                    gap = gap.into_iter().chain([(end_ms, group, index + 1)]).min();
                } else {
                    last_ms = last_ms.min(end_ms);
                }
                continue;
            };
            let frozen_ms = log(group).entry(split.frozen_at).await?.map_or(0, |entry| entry.time_ms);
            let after = |half| began_at(&state, half).map_or(0, |index| index - 1);
            groups.extend(
                [split.low, split.low + 1].map(|half| (half, after(half), frozen_ms.saturating_sub(1))),
            );
        }
    }
    Ok(match gap.filter(|(end_ms, ..)| *end_ms < last_ms) {
        Some((end_ms, group, index)) => {
            let missing = format!(
                "the archive lacks the log of group {group} from entry {index} on, and has later log"
            );
            (end_ms, missing)
        }
        None => (last_ms, String::new()),
    })
}

pub(super) fn in_words(name: &str, reach: &Reach) -> String {
    if !reach.missing.is_empty() {
        return format!(
            "checkpoint {name} reaches only to {} UTC, because {}",
            when(reach.last_ms),
            reach.missing
        );
    }
    if reach.last_ms == reach.first_ms {
        return format!("the archive has nothing after checkpoint {name} yet");
    }
    let steps =
        |job: &JobReach| format!(", steps {} to {} of job {:?}", job.first_step, job.last_step, job.name);
    let (first, last, steps) =
        (when(reach.first_ms), when(reach.last_ms), reach.jobs.iter().map(steps).collect::<String>());
    format!("checkpoint {name} reaches from {first} to {last} UTC{steps} (--to-latest goes to the end)")
}
