//! Files on their way in.
//!
//! A file is written even if one of its name exists, because that one may be corrupt, in cold storage or about to expire.
//!
//! A bucket may create a manifest and lose its reply, so after an error the manifest is read back. In a directory that proves
//! nothing: the folder was not synced, and a power cut can still remove the file.

use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutPayload};

use super::failure::Failure;
use super::manifests::manifest_path;
use super::store::Objects;
use super::{Cause, Target, TargetError};
use crate::hash::FileHasher;
use crate::manifest::{Content, FileEntry, FileKind};

/// A longer file goes in parts.
const PARTS_FROM_BYTES: usize = 16 << 20;
/// Bytes of a part: stores take no shorter ones than 5 MiB.
const PART_BYTES: usize = 8 << 20;
/// Giving parts up is for the store's own sake: nobody waits for long.
const ABORT_WITHIN: Duration = Duration::from_secs(10);

pub(super) async fn put(target: &Target, kind: FileKind, bytes: &Bytes) -> Result<FileEntry, TargetError> {
    let mut hasher = FileHasher::default();
    hasher.update(bytes);
    let found = hasher.finish();
    let hash = if target.has_unique_names { found.hash.made_unique() } else { found.hash };
    let file = FileEntry { kind, hash, bytes: found.bytes, crc32: found.crc32 };
    write(target, &file.path(), bytes).await?;
    Ok(file)
}

/// Writes a file, over one that is there. When this returns it is durable.
pub(super) async fn write(target: &Target, path: &str, bytes: &Bytes) -> Result<(), TargetError> {
    let place = &target.path(path);
    let written = target.store.call(|store| async move {
        if bytes.len() > PARTS_FROM_BYTES {
            return put_in_parts(target, store, place, bytes).await;
        }
        target.may_go(bytes.len() as u64).await;
        store.put(place, PutPayload::from_bytes(bytes.clone())).await.map(drop)
    });
    let Err(failure) = written.await else { return Ok(()) };
    // When the answer to the last request of a multipart upload is lost, its repetition is told that there is no such upload.
    let may_be_there = !target.is_directory() && failure.cause != Cause::Temporary;
    if may_be_there && is_there(target, path, bytes).await.is_ok_and(|found| found == Some(true)) {
        return Ok(());
    }
    Err(target.store_error("write", path, failure))
}

/// A part is one request: a slow connection repeats it, and not the whole file. The file is there after the last.
async fn put_in_parts(
    target: &Target,
    store: Objects,
    path: &Path,
    bytes: &Bytes,
) -> object_store::Result<()> {
    let mut upload = store.put_multipart(path).await?;
    let mut put = Ok(());
    let mut at = 0;
    while put.is_ok() && at < bytes.len() {
        let part = bytes.slice(at..bytes.len().min(at + PART_BYTES));
        at += part.len();
        target.may_go(part.len() as u64).await;
        put = upload.put_part(PutPayload::from_bytes(part)).await;
    }
    let put = match put {
        Ok(()) => upload.complete().await.map(drop),
        Err(error) => Err(error),
    };
    if put.is_err() {
        // The error is the one of the part. What stays in the store is not seen.
        let _ = tokio::time::timeout(ABORT_WITHIN, upload.abort()).await;
    }
    put
}

/// Creates the manifest of files that are there.
pub(crate) async fn create_manifest(
    target: &Target,
    content: &Content,
    bytes: Vec<u8>,
) -> Result<(), TargetError> {
    let (path, bytes) = (manifest_path(&content.name), Bytes::from(bytes));
    let (url, name) = (target.url.to_string(), content.name.clone());
    let Err(failure) = create(target, &path, &bytes).await else { return Ok(()) };
    // It may be this very one that is there.
    match is_there(target, &path, &bytes).await {
        Ok(Some(true)) if !target.is_directory() => Ok(()),
        Ok(Some(false)) => Err(TargetError::Exists { target: url, name }),
        Ok(None) => Err(target.store_error("write", &path, failure)),
        Ok(Some(true)) | Err(_) => Err(TargetError::Unsure { target: url, name, reason: failure.reason }),
    }
}

/// Writes a file unless it exists.
pub(super) async fn create(target: &Target, path: &str, bytes: &Bytes) -> Result<(), Failure> {
    let place = &target.path(path);
    let created = target.store.call(|store| async move {
        store.put_opts(place, bytes.clone().into(), PutMode::Create.into()).await.map(drop)
    });
    created.await
}

/// Whether a file has these bytes; `None`: there is none.
pub(super) async fn is_there(target: &Target, path: &str, bytes: &Bytes) -> Result<Option<bool>, Failure> {
    match target.read_whole(path, bytes.len() as u64).await {
        Ok(found) => Ok(Some(found.is_ok_and(|found| found == *bytes))),
        Err(failure) if failure.cause == Cause::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// That the store creates a file once, seen by one that is there.
pub(super) async fn creates_once(target: &Target, path: &str, bytes: &Bytes) -> Result<(), TargetError> {
    if target.is_directory() {
        return Ok(());
    }
    match create(target, path, bytes).await {
        Ok(()) => Err(TargetError::Unconditional { target: target.url.to_string() }),
        Err(failure) if failure.cause == Cause::Exists => Ok(()),
        Err(failure) => Err(target.store_error("write", path, failure)),
    }
}
