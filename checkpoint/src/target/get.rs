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
use object_store::{GetOptions, GetRange, GetResultPayload, ObjectStoreExt};

use super::failure::Failure;
use super::{Cause, Target, TargetError};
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
    pieces: Pieces,
    hasher: Option<FileHasher>,
}

impl std::fmt::Debug for FileStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileStream").field("file", &self.file).finish_non_exhaustive()
    }
}

type Pieces = BoxStream<'static, Result<Bytes, Failure>>;

fn pieces_after(target: &Target, file: FileEntry, first: Bytes) -> Pieces {
    let (store, path) = (target.store.clone(), target.path(&file.path()));
    let next = move |at: u64| {
        let (store, path) = (store.clone(), path.clone());
        async move {
            let (path, end) = (&path, file.bytes.min(at + PIECE_BYTES));
            let piece = store.call(|store| async move { store.get_range(path, at..end).await }).await?;
            Ok((piece, end))
        }
    };
    let rest = stream::try_unfold(first.len() as u64, move |at| {
        let piece = (at < file.bytes).then(|| next(at));
        async move { future::OptionFuture::from(piece).await.transpose() }
    });
    stream::once(future::ready(Ok(first))).chain(rest).boxed()
}

/// The store's own stream would make a round trip to a blocking thread for every 8 KiB.
fn pieces_of(file: File) -> Pieces {
    let read = |file: File| {
        let mut piece = Vec::with_capacity(FILE_PIECE_BYTES);
        let count = (&file).take(FILE_PIECE_BYTES as u64).read_to_end(&mut piece)?;
        Ok::<_, io::Error>((count > 0).then(|| (Bytes::from(piece), file)))
    };
    let next = move |file| async move {
        let piece =
            tokio::task::spawn_blocking(move || read(file)).await.unwrap_or_else(|error| Err(error.into()));
        piece.map_err(|error| Failure::new(Cause::Other, &error.to_string(), &[]))
    };
    stream::try_unfold(file, next).boxed()
}

impl FileStream {
    pub(super) async fn open(target: &Target, file: FileEntry) -> Result<FileStream, TargetError> {
        let path = file.path();
        // A file that is longer or shorter than it should be says so with its first piece.
        let first = (!target.is_directory() && file.bytes > 0).then_some(GetRange::Bounded(0..PIECE_BYTES));
        let (options, place) = (&GetOptions { range: first, ..GetOptions::default() }, &target.path(&path));
        let opened = target.store.call(|store| async move {
            let got = store.get_opts(place, options.clone()).await?;
            Ok(match got.payload {
                _ if got.meta.size != file.bytes => Err(got.meta.size),
                GetResultPayload::File(opened, _) => Ok(pieces_of(opened)),
                GetResultPayload::Stream(_) => Ok(pieces_after(target, file, got.bytes().await?)),
            })
        });
        let opened = opened.await.map_err(|failure| target.error("read", &path, failure))?;
        let pieces = opened.map_err(|found| TargetError::Length {
            target: target.url.to_string(),
            path,
            expected: file.bytes,
            found,
        })?;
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
            let piece = piece.map_err(|error| self.target.error("read", &path, error))?;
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
            () if !self.file.hash.fits(found.hash) => "hash",
            () => return Ok(None),
        };
        Err(TargetError::Damaged { target, path, what })
    }
}
