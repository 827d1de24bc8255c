//! Manifests in a target.

use std::collections::BTreeSet;

use evershard_proto::namespace::DIRECTORY;

use super::directory::names_on_disk;
use super::{Target, TargetError};
use crate::name::CheckpointName;

/// A checkpoint of a target, before its manifest is read.
#[derive(Debug, Clone, PartialEq)]
pub struct Listed {
    /// Its name.
    pub name: CheckpointName,
    /// When its manifest was created: milliseconds since 1970, by the store's clock.
    pub created_ms: u64,
    /// Length of its manifest.
    pub manifest_bytes: u64,
}

impl Listed {
    pub(super) fn of(name: CheckpointName, meta: &object_store::ObjectMeta) -> Self {
        let created_ms = u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0);
        Listed { name, created_ms, manifest_bytes: meta.size }
    }
}

pub(super) fn manifest_path(name: &CheckpointName) -> String {
    format!("manifests/{name}.json")
}

/// The names of all manifests, those among them that the store cannot look at. In ascending order.
pub(crate) async fn manifest_names(target: &Target) -> Result<Vec<CheckpointName>, TargetError> {
    let on_disk = names_on_disk(target, "manifests").await?;
    let on_disk = on_disk.iter().filter_map(|name| name.strip_suffix(".json")?.parse().ok());
    let listed = target.list().await?.into_iter().map(|listed| listed.name);
    Ok(on_disk.chain(listed).collect::<BTreeSet<_>>().into_iter().collect())
}

/// The targets below this one that hold the checkpoints of other namespaces.
pub(crate) async fn namespaces(target: &Target) -> Result<Vec<Target>, TargetError> {
    let mut names: BTreeSet<String> = names_on_disk(target, DIRECTORY).await?.into_iter().collect();
    names.extend(target.folders(DIRECTORY).await?);
    names.retain(|name| !name.starts_with('.'));
    Ok(names.iter().map(|name| below(target, &format!("{DIRECTORY}/{name}"))).collect())
}

pub(super) fn below(target: &Target, folder: &str) -> Target {
    Target {
        root: target.path(folder),
        url: format!("{}/{folder}", target.url.trim_end_matches('/')).into(),
        directory: target.directory.as_ref().map(|directory| directory.join(folder).into()),
        ..target.clone()
    }
}

/// Removes a checkpoint: its manifest, and no file.
pub(crate) async fn remove_manifest(target: &Target, name: &CheckpointName) -> Result<(), TargetError> {
    target.remove(&manifest_path(name)).await
}
