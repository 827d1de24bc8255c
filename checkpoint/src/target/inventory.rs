//! Checks that the files of a checkpoint are at its target, with few requests however many there are.

use std::collections::HashMap;

use futures_util::{StreamExt, TryStreamExt, future, stream};
use object_store::{GetOptions, GetRange, ObjectMeta};

use super::{Cause, Target, TargetError};
use crate::manifest::{Content, FileEntry, FileKind};

/// Requests at a time.
const LOOKS_AT_ONCE: usize = 16;
/// A listing gives a thousand files per request. It is abandoned after this many for each file that is looked for.
const LISTED_PER_FILE: usize = 250;
/// By default, S3's lifecycle rules leave smaller objects where they are.
const MOVED_FROM_BYTES: u64 = 128 << 10;
/// If more files than these have changed, a base is cheaper than reading them.
const CHANGED_FILES_MAX: usize = 16;

/// Checks that each file exists with its length, and returns when each was written, in milliseconds since 1970.
pub(super) async fn look_at_files(target: &Target, files: &[FileEntry]) -> Result<Vec<i64>, TargetError> {
    let listed = if target.is_directory() { HashMap::new() } else { list(target, files).await? };
    let look = |file: FileEntry| {
        let (target, path) = (target.clone(), file.path());
        let known = listed.get(&path).cloned();
        async move {
            let meta = match known {
                Some(meta) => meta,
                None => target.head(&path).await.map_err(|error| target.error("inspect", &path, error))?,
            };
            target.store.activity.advance();
            if meta.size != file.bytes {
                let (expected, found) = (file.bytes, meta.size);
                return Err(TargetError::Length { target: target.url.to_string(), path, expected, found });
            }
            Ok(meta.last_modified.timestamp_millis())
        }
    };
    stream::iter(files.to_vec()).map(look).buffered(LOOKS_AT_ONCE).try_collect().await
}

/// Those of the files that the first pages of a listing show, by path.
async fn list(target: &Target, files: &[FileEntry]) -> Result<HashMap<String, ObjectMeta>, TargetError> {
    let wanted: &HashMap<_, _> = &files.iter().map(|file| (target.path(&file.path()), file.path())).collect();
    let folder = &target.path("files");
    let listed = target.store.call(|store| async move {
        let found = store.list(Some(folder)).take(files.len() * LISTED_PER_FILE);
        let named =
            |meta: ObjectMeta| future::ok(wanted.get(&meta.location).cloned().map(|path| (path, meta)));
        found.try_filter_map(named).try_collect().await
    });
    listed.await.map_err(|error| target.store_error("list", "files", error))
}

/// See [`Target::check_chains`].
pub(super) async fn check_chains(
    target: &Target,
    content: &Content,
    stored_ms: u64,
) -> Result<(), TargetError> {
    let mut files = content.files();
    files.retain(|file| file.kind == FileKind::Run);
    let mut dated: Vec<(i64, FileEntry)> =
        look_at_files(target, &files).await?.into_iter().zip(files).collect();
    dated.sort_by_key(|(written_ms, _)| *written_ms);
    let stored_ms = i64::try_from(stored_ms).unwrap_or(i64::MAX);
    let changed = &dated[dated.partition_point(|(written_ms, _)| *written_ms <= stored_ms)..];
    if let Some((_, file)) = changed.get(CHANGED_FILES_MAX) {
        let what = format!("it and other files have changed since checkpoint {}", content.name);
        return Err(TargetError::Contradiction { target: target.url.to_string(), path: file.path(), what });
    }
    for (_, file) in changed {
        target.read_through(*file).await?;
    }
    // Lifecycle rules select by age and size, and a revoked encryption key affects the older files too.
    let by_age = || dated.iter().map(|(_, file)| *file);
    let mut probed = Vec::from_iter(by_age().next());
    probed.extend(by_age().find(|file| file.bytes >= MOVED_FROM_BYTES));
    probed.extend(by_age().rev().max_by_key(|file| file.bytes));
    probed.dedup();
    future::try_join_all(probed.iter().map(|file| probe(target, file))).await.map(drop)
}

/// Reads one byte. A file in cold storage is listed like any other.
async fn probe(target: &Target, file: &FileEntry) -> Result<(), TargetError> {
    let (path, place) = (file.path(), &target.path(&file.path()));
    let read = target.store.call(|store| async move {
        let options = GetOptions { range: Some(GetRange::Bounded(0..1)), ..GetOptions::default() };
        store.get_opts(place, options).await.map(drop)
    });
    match read.await {
        Ok(()) => Ok(()),
        // Some stores answer with another range.
        Err(failure) if failure.cause == Cause::Other => target.read_through(*file).await,
        Err(failure) => Err(target.error("read", &path, failure)),
    }
}
