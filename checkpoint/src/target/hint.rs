//! The name of the checkpoint that was written last, which saves a follower the listing of a large target.
//!
//! It can be absent or stale: older releases and copying tools do not write it.
//!
//! A versioned bucket keeps every overwrite, so the file's name changes every five minutes of the checkpoints' order. A
//! follower reads the file of its own checkpoint's period, and the last name there leads it into the next period.

use evershard_proto::cluster_version::CLUSTER_VERSION_RESTING_SCHEDULES;
use object_store::ObjectStoreExt;

use super::manifests::manifest_path;
use super::{Cause, Listed, Target, TargetError};
use crate::manifest::{Content, Rank};
use crate::name::{CheckpointName, NAME_CHARACTERS_MAX};

/// The only file below cluster version 11.
const FIXED_PATH: &str = "evershard-latest";
const FOLDER: &str = "evershard-hints";
const PERIOD_MS: u64 = 300_000;

fn period(rank: Rank) -> u64 {
    rank.state_ms / PERIOD_MS
}

fn path_of(cluster_version: u32, rank: Rank) -> String {
    match cluster_version {
        ..CLUSTER_VERSION_RESTING_SCHEDULES => FIXED_PATH.to_owned(),
        _ => format!("{FOLDER}/{}", period(rank)),
    }
}

pub(crate) async fn write(target: &Target, content: &Content, before: Rank) -> Result<(), TargetError> {
    let (path, name) = (path_of(content.cluster_version, before), &content.name);
    let place = &target.path(&path);
    let put = target.store.call(|store| async move { store.put(place, name.to_string().into()).await });
    put.await.map_err(|failure| target.store_error("write", &path, failure))?;
    if path != FIXED_PATH && period(content.rank()) != period(before) {
        for (name, _) in target.listed(FOLDER).await? {
            if name.parse::<u64>().is_ok_and(|earlier| earlier < period(before)) {
                target.remove(&format!("{FOLDER}/{name}")).await?;
            }
        }
    }
    Ok(())
}

/// The last checkpoint that was announced to the followers of `before`. `None` also if it cannot be read.
pub(crate) async fn read(target: &Target, before: &Content) -> Option<CheckpointName> {
    let path = path_of(before.cluster_version, before.rank());
    let bytes = target.read_whole(&path, NAME_CHARACTERS_MAX as u64).await.ok()?.ok()?;
    str::from_utf8(&bytes).ok()?.parse().ok()
}

/// What a listing would show of one checkpoint, except that a bucket rounds the time to seconds.
pub(crate) async fn look_up(target: &Target, name: &CheckpointName) -> Result<Option<Listed>, TargetError> {
    let path = manifest_path(name);
    match target.head(&path).await {
        Ok(meta) => Ok(Some(Listed::of(name.clone(), &meta))),
        Err(failure) if failure.cause == Cause::NotFound => Ok(None),
        Err(failure) => Err(target.error("inspect", &path, failure)),
    }
}
