//! The files of an archive: named by whoever puts them, small, read as a whole.
//!
//! Not here: what they are called and what is in them (`crate::archive`).

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::{Target, TargetError, children, put};

/// Puts a file, over one that is there. When this returns it is durable.
pub(crate) async fn put_archived(target: &Target, path: &str, bytes: Bytes) -> Result<(), TargetError> {
    put::write(target, path, &bytes).await
}

/// Reads a file that is no longer than `bytes_max`.
pub(crate) async fn get_archived(target: &Target, path: &str, bytes_max: u64) -> Result<Bytes, TargetError> {
    let read = target.read_whole(path, bytes_max).await.map_err(|error| target.error("read", path, error))?;
    let bytes = read.map_err(|found| {
        let (target, path) = (target.url.to_string(), path.to_owned());
        TargetError::Length { target, path, expected: bytes_max, found }
    })?;
    target.may_go(bytes.len() as u64).await;
    Ok(bytes)
}

/// The groups of a cluster of which something is archived.
pub(crate) async fn archived_groups(target: &Target, cluster: &str) -> Result<Vec<u64>, TargetError> {
    let folders = target.folders(&format!("archive/{cluster}")).await?;
    Ok(folders.iter().filter_map(|name| name.parse().ok()).collect())
}

/// The files of a folder by name, with their lengths, in no order; with `begin` those whose names are behind it.
pub(crate) async fn list_archived(
    target: &Target,
    folder: &str,
    begin: Option<&str>,
) -> Result<Vec<(String, u64)>, TargetError> {
    let path = &target.path(folder);
    let found = target.store.call(|store| async move {
        match begin {
            Some(begin) => store.list_with_offset(Some(path), &path.clone().join(begin)).try_collect().await,
            None => store.list(Some(path)).try_collect().await,
        }
    });
    let found = found.await.map_err(|error| target.store_error("list", folder, error))?;
    Ok(children(path, found).map(|(name, meta)| (name, meta.size)).collect())
}
