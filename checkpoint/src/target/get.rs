//! A file on its way in from a target.
//!
//! Of a bucket a file comes in pieces, a request each that is over before the piece is handed on: whoever merges many files lets some of
//! them wait, for hours, and no connection lasts that long.

use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, future, stream};
use object_store::{GetOptions, GetRange, GetResult, GetResultPayload, ObjectStoreExt};

use super::{Target, TargetError};
use crate::hash::FileHasher;
use crate::manifest::FileEntry;

/// Of a bucket: what is asked for at a time, and in memory of each file that is open.
const PIECE_BYTES: u64 = 4 << 20;

/// Bytes of one read from a directory.
const FILE_PIECE_BYTES: usize = 256 << 10;

/// A file that is being read.
///
/// Invariant: after [`FileStream::next`] has said that there is no more, all bytes had the length, the crc32 and the hash that the
/// manifest says. Until then they are not known to.
pub struct FileStream {
    target: Target,
    file: FileEntry,
    pieces: BoxStream<'static, object_store::Result<Bytes>>,
    hasher: Option<FileHasher>,
}

impl std::fmt::Debug for FileStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileStream").field("file", &self.file).finish_non_exhaustive()
    }
}

async fn pieces_after(
    target: &Target,
    file: FileEntry,
    first: GetResult,
) -> object_store::Result<BoxStream<'static, object_store::Result<Bytes>>> {
    let (store, path) = (target.store.clone(), target.path(&file.path()));
    let first = first.bytes().await?;
    let next = move |at: u64| {
        let (store, path) = (store.clone(), path.clone());
        async move {
            let piece = store.get_range(&path, at..file.bytes.min(at + PIECE_BYTES)).await?;
            let end = at + piece.len() as u64;
            Ok((piece, end))
        }
    };
    let rest = stream::try_unfold(first.len() as u64, move |at| {
        let piece = (at < file.bytes).then(|| next(at));
        async move { future::OptionFuture::from(piece).await.transpose() }
    });
    Ok(stream::once(future::ready(Ok(first))).chain(rest).boxed())
}

/// The store's own stream would make a round trip to a blocking thread for every 8 KiB.
fn pieces_of(file: File) -> BoxStream<'static, object_store::Result<Bytes>> {
    let read = |file: File| {
        let mut piece = Vec::with_capacity(FILE_PIECE_BYTES);
        let count = (&file).take(FILE_PIECE_BYTES as u64).read_to_end(&mut piece)?;
        Ok::<_, io::Error>((count > 0).then(|| (Bytes::from(piece), file)))
    };
    let next = move |file| async move {
        let piece =
            tokio::task::spawn_blocking(move || read(file)).await.unwrap_or_else(|error| Err(error.into()));
        piece.map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
    };
    stream::try_unfold(file, next).boxed()
}

impl FileStream {
    pub(super) async fn open(target: &Target, file: FileEntry) -> Result<FileStream, TargetError> {
        let path = file.path();
        // A file that is longer or shorter than it should be says so with its first piece.
        let first = (!target.is_directory() && file.bytes > 0).then_some(GetRange::Bounded(0..PIECE_BYTES));
        let options = GetOptions { range: first, ..GetOptions::default() };
        let failed = |error| target.error("read", &path, &error);
        let got = target.store.get_opts(&target.path(&path), options).await.map_err(failed)?;
        if got.meta.size != file.bytes {
            let (expected, found) = (file.bytes, got.meta.size);
            return Err(TargetError::Length { target: target.url.to_string(), path, expected, found });
        }
        let pieces = match got.payload {
            GetResultPayload::File(opened, _) => pieces_of(opened),
            GetResultPayload::Stream(_) if target.is_directory() => got.into_stream(),
            GetResultPayload::Stream(_) => pieces_after(target, file, got).await.map_err(failed)?,
        };
        Ok(FileStream { target: target.clone(), file, pieces, hasher: Some(FileHasher::default()) })
    }

    /// The file's path in its target.
    #[must_use]
    pub fn path(&self) -> String {
        self.file.path()
    }

    /// The next bytes; `None` after the last, when all of them were right.
    ///
    /// # Errors
    /// The store fails; the file has another length, crc32 or hash.
    pub async fn next(&mut self) -> Result<Option<Bytes>, TargetError> {
        let path = self.file.path();
        if let Some(piece) = self.pieces.next().await {
            let piece = piece.map_err(|error| self.target.error("read", &path, &error))?;
            self.target.may_go(piece.len() as u64).await;
            self.target.bytes_read.fetch_add(piece.len() as u64, Ordering::Relaxed);
            if let Some(hasher) = &mut self.hasher {
                hasher.update(&piece);
            }
            return Ok(Some(piece));
        }
        let Some(found) = self.hasher.take().map(FileHasher::finish) else { return Ok(None) };
        let target = self.target.url.to_string();
        if found.bytes != self.file.bytes {
            let (expected, found) = (self.file.bytes, found.bytes);
            return Err(TargetError::Length { target, path, expected, found });
        }
        let what = match () {
            () if found.crc32 != self.file.crc32 => "crc32",
            () if found.hash != self.file.hash => "hash",
            () => return Ok(None),
        };
        Err(TargetError::Damaged { target, path, what })
    }
}
