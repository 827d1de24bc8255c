//! The files of an archive: named by whoever puts them, small, read as a whole.
//!
//! Not here: what they are called and what is in them (`crate::archive`).

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::{ObjectStoreExt, PutPayload};

use super::{Target, TargetError};

/// Puts a file, over one that is there. When this returns it is durable.
pub(crate) async fn put_archived(target: &Target, path: &str, bytes: Bytes) -> Result<(), TargetError> {
    target.may_go(bytes.len() as u64).await;
    let put = target.store.put(&target.path(path), PutPayload::from_bytes(bytes)).await;
    put.map(drop).map_err(|error| target.error("write", path, &error))
}

/// Reads a file that is no longer than `bytes_max`.
pub(crate) async fn get_archived(target: &Target, path: &str, bytes_max: u64) -> Result<Bytes, TargetError> {
    let got =
        target.store.get(&target.path(path)).await.map_err(|error| target.error("read", path, &error))?;
    if got.meta.size > bytes_max {
        let (target, path) = (target.url.to_string(), path.to_owned());
        return Err(TargetError::Length { target, path, expected: bytes_max, found: got.meta.size });
    }
    let bytes = got.bytes().await.map_err(|error| target.error("read", path, &error))?;
    target.may_go(bytes.len() as u64).await;
    Ok(bytes)
}

/// The groups of a cluster of which something is archived.
pub(crate) async fn archived_groups(target: &Target, cluster: &str) -> Result<Vec<u64>, TargetError> {
    let folder = format!("archive/{cluster}");
    let listed = target.store.list_with_delimiter(Some(&target.path(&folder))).await;
    let listed = listed.map_err(|error| target.list_error(&folder, &error))?;
    let group = |path: &object_store::path::Path| path.filename()?.parse().ok();
    Ok(listed.common_prefixes.iter().filter_map(group).collect())
}

/// The files of a folder by name, with their lengths, in no order; with `begin` those whose names are behind it.
pub(crate) fn list_archived<'a>(
    target: &'a Target,
    folder: &'a str,
    begin: Option<&str>,
) -> BoxStream<'a, Result<(String, u64), TargetError>> {
    let path = target.path(folder);
    let found = match begin {
        Some(begin) => target.store.list_with_offset(Some(&path), &path.clone().join(begin)),
        None => target.store.list(Some(&path)),
    };
    let named = move |meta: object_store::Result<object_store::ObjectMeta>| match meta {
        Ok(meta) => Ok((meta.location.filename().unwrap_or_default().to_owned(), meta.size)),
        Err(error) => Err(target.list_error(folder, &error)),
    };
    found.map(named).boxed()
}
