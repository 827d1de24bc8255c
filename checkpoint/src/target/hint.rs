//! The name of the checkpoint that was written last, which saves a follower the listing of a large target.
//!
//! It can be absent or stale: older releases and copying tools do not write it.

use object_store::ObjectStoreExt;

use super::manifests::manifest_path;
use super::{Cause, Listed, Target, TargetError};
use crate::name::{CheckpointName, NAME_CHARACTERS_MAX};

const PATH: &str = "evershard-latest";

pub(crate) async fn write(target: &Target, name: &CheckpointName) -> Result<(), TargetError> {
    let place = &target.path(PATH);
    let put = target.store.call(|store| async move { store.put(place, name.to_string().into()).await });
    put.await.map(drop).map_err(|failure| target.store_error("write", PATH, failure))
}

/// `None` also if it cannot be read.
pub(crate) async fn read(target: &Target) -> Option<CheckpointName> {
    let bytes = target.read_whole(PATH, NAME_CHARACTERS_MAX as u64).await.ok()?.ok()?;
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
