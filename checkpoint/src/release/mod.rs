//! Releases, and the channels that point to them.
//!
//! A *release* is a second manifest of a checkpoint, under another name, which says for which run it stands. It shares the files,
//! every command takes its name for that of a checkpoint, and no retention rule counts or deletes it.

mod channel;
#[cfg(all(test, feature = "export"))]
mod tests;

use std::collections::BTreeMap;

use evershard_proto::cluster_version::CLUSTER_VERSION_RELEASES;
use evershard_proto::v1::LocalStates;
use prost::Message;

use crate::manifest::{Content, METADATA_ENTRIES_MAX, Release};
use crate::name::CheckpointName;
use crate::prune::SCHEDULED_BY;
use crate::reader::Description;
use crate::target::{Target, TargetError};
pub use channel::{Channel, Move};

/// Why a release was not made, or a channel was not moved.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    /// The request is wrong.
    #[error("{0}")]
    Refused(String),
    /// The channel is not where the caller expects it.
    #[error("channel {channel} points to {}, not to {}", shown(found.as_ref()), shown(expected.as_ref()))]
    Moved {
        /// Its name.
        channel: CheckpointName,
        /// Its release.
        found: Option<CheckpointName>,
        /// The caller's.
        expected: Option<CheckpointName>,
    },
    /// The target fails, or lacks the checkpoint.
    #[error(transparent)]
    Target(#[from] TargetError),
}

fn shown(release: Option<&CheckpointName>) -> String {
    release.map_or_else(|| "no release".to_owned(), |name| format!("release {name}"))
}

/// What to release.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The name of the release.
    pub name: CheckpointName,
    /// The checkpoint that has the run.
    pub checkpoint: CheckpointName,
    /// The run's name there.
    pub run: String,
    /// Whatever describes its quality.
    pub metrics: BTreeMap<String, f64>,
}

/// Makes a release. If the same one exists, it is returned with its first metrics, so a restarted script can repeat the call.
///
/// # Errors
/// The checkpoint lacks the run or its layers, the name is taken, a metric is not finite, or the target fails.
pub async fn create(target: &Target, candidate: Candidate) -> Result<Content, ReleaseError> {
    let Candidate { name, checkpoint, run, metrics } = candidate;
    let refused = |why: &str| ReleaseError::Refused(format!("cannot release {run:?} of {checkpoint}: {why}"));
    if metrics.len() > METADATA_ENTRIES_MAX || metrics.values().any(|value| !value.is_finite()) {
        return Err(refused(&format!(
            "it takes up to {METADATA_ENTRIES_MAX} metrics, and all must be finite"
        )));
    }
    let writing = match target.begin_kept(&name).await {
        Err(TargetError::Exists { .. }) => {
            let known = target.get_manifest(&name).await?;
            // The source may have been pruned since.
            let is_same_state = match target.get_manifest(&checkpoint).await {
                Err(TargetError::Unknown { .. }) => true,
                source => source?.rank() == known.rank(),
            };
            let is_same =
                known.release.as_ref().is_some_and(|it| it.run == run && it.checkpoint == checkpoint);
            return if is_same && is_same_state {
                Ok(known)
            } else {
                Err(refused(&format!("the name {name} is taken")))
            };
        }
        writing => writing?,
    };
    let described = async {
        let content = target.get_manifest(&checkpoint).await?;
        if content.cluster_version < CLUSTER_VERSION_RELEASES {
            let why =
                format!("it is from below cluster version {CLUSTER_VERSION_RELEASES}: make a new checkpoint");
            return Err(refused(&why));
        }
        let tables = tables_of(target, &content, &run).await?;
        Ok((content, tables.ok_or_else(|| refused("it has no such run, or lacks its layers"))?))
    };
    let (mut content, tables) = match described.await {
        Ok(described) => described,
        Err(error) => {
            writing.abandon().await;
            return Err(error);
        }
    };
    let released_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    content.name = name;
    content.bytes_added = 0;
    content.metadata.remove(SCHEDULED_BY);
    content.release = Some(Release { run, tables, checkpoint, released_ms, metrics });
    writing.finish(&content).await?;
    Ok(content)
}

async fn tables_of(
    target: &Target,
    content: &Content,
    run: &str,
) -> Result<Option<Vec<String>>, TargetError> {
    let Some(job) = content.jobs.iter().find(|job| job.name == run && !job.incomplete) else {
        return Ok(None);
    };
    let states = LocalStates::decode(&job.local_states[..]).unwrap_or_default().states;
    let Some(state) = states.into_iter().next() else { return Ok(None) };
    let described = Description::read(target, content, &state.table, job.clock()).await?;
    Ok(described.map(|described| described.tables.into_iter().chain([state.table]).collect()))
}

/// A release with only its run and that run's tables. `None` for a checkpoint that is none.
#[must_use]
pub fn narrowed(mut content: Content) -> Option<Content> {
    let release = content.release.as_ref()?;
    content.tables.retain(|table| release.tables.contains(&table.name));
    content.jobs.retain(|job| job.name == release.run);
    Some(content)
}
