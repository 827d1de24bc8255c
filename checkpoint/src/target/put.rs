//! Files on their way in.
//!
//! A bucket's answer may be lost of what was done. A file is what its name says, so whether it is there tells; a manifest is created once, so
//! whoever cannot tell reads what is there. A directory loses no answer: what is there after an error may be gone after a power cut, because
//! its folder was not synced.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutOptions, PutPayload};

use super::error::reason;
use super::manifests::manifest_path;
use super::{Target, TargetError};
use crate::hash::FileHasher;
use crate::manifest::{Content, FileEntry, FileKind, encode};

/// Files whose lengths are asked for at a time.
const LOOKS_AT_ONCE: usize = 16;
/// A longer file goes in parts.
const PARTS_FROM_BYTES: usize = 16 << 20;
/// Bytes of a part: stores take no shorter ones than 5 MiB.
const PART_BYTES: usize = 8 << 20;
/// Giving parts up is for the store's own sake: nobody waits for long.
const ABORT_WITHIN: Duration = Duration::from_secs(10);
/// How often a manifest is put of which nothing is there: a store may refuse whoever meets a removal of the same name.
const CREATE_TRIES: usize = 3;
/// Only the second try may begin later than this, because the first may have stalled.
const CREATE_WITHIN: Duration = Duration::from_secs(30);

pub(super) async fn put(
    target: &Target,
    kind: FileKind,
    bytes: &Bytes,
) -> Result<(FileEntry, bool), TargetError> {
    let mut hasher = FileHasher::default();
    hasher.update(bytes);
    let found = hasher.finish();
    let file = FileEntry { kind, hash: found.hash, bytes: found.bytes, crc32: found.crc32 };
    match look_at(target, &file).await {
        Ok(()) => return Ok((file, false)),
        // Not there, or what was there is cut: the right bytes take its place.
        Err(error) if error.is_damage() => {}
        Err(error) => return Err(error),
    }
    let path = file.path();
    let put = if bytes.len() > PARTS_FROM_BYTES {
        put_in_parts(target, &target.path(&path), bytes).await
    } else {
        target.may_go(file.bytes).await;
        target.store.put(&target.path(&path), PutPayload::from_bytes(bytes.clone())).await.map(drop)
    };
    // Whatever the error says: when the answer to the last request of an upload is lost, its repetition hears that there is no such upload.
    if let Err(error) = put
        && (target.is_directory() || look_at(target, &file).await.is_err())
    {
        return Err(target.store_error("write", &path, &error));
    }
    Ok((file, true))
}

/// A part is one request: a slow connection repeats it, and not the whole file. The file is there after the last.
async fn put_in_parts(target: &Target, path: &Path, bytes: &Bytes) -> object_store::Result<()> {
    let mut upload = target.store.put_multipart(path).await?;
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

/// That a file is there, with its length. What is in it is not looked at.
async fn look_at(target: &Target, file: &FileEntry) -> Result<(), TargetError> {
    let path = file.path();
    let meta = target.store.head(&target.path(&path)).await;
    let found = meta.map_err(|error| target.error("inspect", &path, &error))?.size;
    if found != file.bytes {
        return Err(TargetError::Length {
            target: target.url.to_string(),
            path,
            expected: file.bytes,
            found,
        });
    }
    Ok(())
}

pub(super) async fn look_at_files(target: &Target, files: &[FileEntry]) -> Result<(), TargetError> {
    let look = |file: FileEntry| {
        let target = target.clone();
        async move { look_at(&target, &file).await }
    };
    stream::iter(files.to_vec()).map(look).buffer_unordered(LOOKS_AT_ONCE).try_collect().await
}

/// A manifest as bytes, before anything is asked of the store.
pub(super) fn encode_manifest(target: &Target, content: &Content) -> Result<Vec<u8>, TargetError> {
    let path = manifest_path(&content.name);
    encode(content).map_err(|source| TargetError::Manifest { target: target.url.to_string(), path, source })
}

/// Creates the manifest of files that are there.
pub(crate) async fn create_manifest(
    target: &Target,
    content: &Content,
    bytes: Vec<u8>,
) -> Result<(), TargetError> {
    let (path, bytes, began) = (manifest_path(&content.name), Bytes::from(bytes), Instant::now());
    let (url, name) = (target.url.to_string(), content.name.clone());
    let mut tries = 1;
    loop {
        let options = PutOptions::from(PutMode::Create);
        let put = target.store.put_opts(&target.path(&path), bytes.clone().into(), options).await;
        let Err(error) = put else { return Ok(()) };
        // It may be this very one that is there.
        match is_there(target, &path, &bytes).await {
            Ok(Some(true)) if !target.is_directory() => return Ok(()),
            Ok(Some(false)) => return Err(TargetError::Exists { target: url, name }),
            Ok(None)
                if tries < CREATE_TRIES
                    && (tries == 1 || began.elapsed() < CREATE_WITHIN)
                    && is_passing(&error) =>
            {
                tries += 1;
            }
            Ok(None) => return Err(target.store_error("write", &path, &error)),
            Ok(Some(true)) | Err(_) => {
                let reason = reason(&error, &target.secrets);
                return Err(TargetError::Unsure { target: url, name, reason });
            }
        }
    }
}

/// Whether a file has these bytes; `None`: there is none.
async fn is_there(target: &Target, path: &str, bytes: &Bytes) -> object_store::Result<Option<bool>> {
    match target.store.get(&target.path(path)).await {
        Ok(found) if found.meta.size != bytes.len() as u64 => Ok(Some(false)),
        Ok(found) => Ok(Some(found.bytes().await? == *bytes)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// That the store creates a file once, seen by one that is there.
pub(super) async fn creates_once(target: &Target, path: &str, text: &str) -> Result<(), TargetError> {
    if target.is_directory() {
        return Ok(());
    }
    let place = target.path(path);
    let is_created = || async {
        let options = PutOptions::from(PutMode::Create);
        match target.store.put_opts(&place, text.to_owned().into(), options).await {
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            created => created.map(|_| true),
        }
    };
    match target.repeated(is_created).await {
        Ok(false) => Ok(()),
        Ok(true) => Err(TargetError::Unconditional { target: target.url.to_string() }),
        Err(error) => Err(target.store_error("write", path, &error)),
    }
}

/// Whether another try may succeed.
pub(super) fn is_passing(error: &object_store::Error) -> bool {
    use object_store::Error;
    !matches!(
        error,
        Error::NotFound { .. }
            | Error::PermissionDenied { .. }
            | Error::Unauthenticated { .. }
            | Error::NotSupported { .. }
            | Error::NotImplemented { .. }
    )
}
