//! Where checkpoints lie: a directory, or a bucket of an object store.
//!
//! ```text
//! manifests/<name>.json           one checkpoint
//! files/<hash>.run                rows
//! files/<hash>.state              a shard's small state
//! writing/<name>-<nonce>.json     a checkpoint in the making
//! pruning/<nonce>.json            files are being collected
//! archive/...                     the log behind checkpoints: `crate::archive`
//! ```
//!
//! A checkpoint walks in: [`Target::begin`] (a mark) -> [`Target::put_run`], [`Target::put_state`], from any process ->
//! [`Writing::finish`] (all files are there -> the manifest is created -> the mark goes). It walks out: [`Target::get_manifest`] ->
//! [`Target::read_file`].
//!
//! Invariants:
//! - a manifest is created once, never changed, and only after every file that it names is there and durable;
//! - a file has the bytes that its name is the hash of: what is there already is not put again;
//! - who writes and who collects files see each other: each makes its mark first and looks for the other's then;
//! - credentials come from the environment, and are in no text that leaves here.
//!
//! Not here: what files and manifests hold (`crate::run`, `crate::manifest`), which may go (`crate::prune`).

pub(crate) mod archived;
#[cfg(feature = "clouds")]
mod bucket;
#[cfg(all(test, feature = "clouds"))]
mod bucket_tests;
#[cfg(feature = "clouds")]
mod credentials;
pub(crate) mod directory;
#[cfg(test)]
mod dying;
mod error;
mod get;
mod kept;
pub(crate) mod manifests;
mod marks;
mod open;
pub(crate) mod put;
mod rate;
mod redact;
#[cfg(test)]
mod tests;
mod timeouts;
mod unneeded;
mod writing;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evershard_proto::namespace::Scope;
use futures_util::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};

use crate::manifest::{
    Content, FileEntry, FileKind, MANIFEST_BYTES_MAX, ManifestError, RunEntry, STATE_BYTES_MAX, StateEntry,
    decode,
};
use crate::name::CheckpointName;
use crate::run::Run;
#[cfg(test)]
pub(crate) use dying::Dying;
pub use error::TargetError;
pub use get::FileStream;
pub use kept::KeptWriting;
pub use manifests::Listed;
use manifests::{below, manifest_path};
pub(crate) use marks::{Mark, MarkKind, StoreTime};
pub use open::TargetOptions;
use put::{is_passing, look_at_files, put};
pub use rate::Rate;
pub use timeouts::stall_limit;
pub(crate) use unneeded::Unneeded;
pub use writing::Writing;

/// A mark of who writes, when it was not renewed for so long, is of somebody who died.
pub const WRITING_STALE_AFTER: Duration = Duration::from_secs(10 * 60);
/// A mark of who collects files, when it was not renewed for so long, is of somebody who died. Longer than the store repeats one
/// request: what is deleted is deleted before.
pub const PRUNING_STALE_AFTER: Duration = Duration::from_secs(10 * 60);

/// How often a bucket is asked for what may be asked again.
const TRIES: usize = 3;

/// An opened target. Cheap to clone.
#[derive(Clone)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    root: Path,
    url: Arc<str>,
    /// Of a target that is one.
    directory: Option<Arc<std::path::Path>>,
    rate: Option<Arc<rate::Rate>>,
    bytes_read: Arc<AtomicU64>,
    /// What no text may have.
    secrets: Arc<[String]>,
}

impl std::fmt::Debug for Target {
    /// Nothing of the store, which knows credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Target").field(&self.url).finish()
    }
}

impl Target {
    /// Opens a target: `file:///directory`, whose directory is created; with the feature `clouds` also `s3://bucket/path`,
    /// `gs://bucket/path` and `az://container/path`, whose credentials come from the environment (`AWS_*`, `GOOGLE_*`, `AZURE_*`).
    /// Blocks on the disk.
    ///
    /// # Errors
    /// The URL leads nowhere, or the directory cannot be created.
    pub fn create(url: &str) -> Result<Self, TargetError> {
        Self::open_with(url, TargetOptions { create: true, ..TargetOptions::default() })
    }

    /// Opens a target that exists, as [`Target::create`] does.
    ///
    /// # Errors
    /// The URL leads nowhere.
    pub fn open(url: &str) -> Result<Self, TargetError> {
        Self::open_with(url, TargetOptions::default())
    }

    /// Opens a target, as [`Target::create`] does.
    ///
    /// # Errors
    /// The URL leads nowhere, or the directory cannot be created.
    pub fn open_with(text: &str, options: TargetOptions) -> Result<Self, TargetError> {
        Self::open_in(text, options, &redact::environment())
    }

    /// Opens a target, as [`Target::create`] does, with other variables than those of this process.
    ///
    /// # Errors
    /// The URL leads nowhere, or the directory cannot be created.
    pub fn open_in(
        text: &str,
        options: TargetOptions,
        variables: &[(String, String)],
    ) -> Result<Self, TargetError> {
        open::open_or_create(text, options, variables)
    }

    /// Looks at a URL alone: whether there is something, and is seen from here, is not asked.
    ///
    /// # Errors
    /// It can be no target's.
    pub fn check_url(text: &str) -> Result<(), TargetError> {
        open::check_url(text)
    }

    /// The URL, as users call it.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Bytes of files that were read from it, by all who share it: for a progress bar.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// The same, held to a rate that others may share.
    #[must_use]
    pub fn at_rate(self, rate: Arc<Rate>) -> Self {
        Target { rate: Some(rate), ..self }
    }

    /// The checkpoints, in ascending order of their names. Other files in their folder are no checkpoints.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn list(&self) -> Result<Vec<Listed>, TargetError> {
        let found = self.listed("manifests").await?;
        let listed = |meta: &ObjectMeta| {
            let name = meta.location.filename()?.strip_suffix(".json")?.parse().ok()?;
            let created_ms = u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0);
            Some(Listed { name, created_ms, manifest_bytes: meta.size })
        };
        let mut checkpoints: Vec<Listed> = found.iter().filter_map(listed).collect();
        checkpoints.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(checkpoints)
    }

    /// The part of this target with a scope's checkpoints. It is empty if the scope has written none.
    #[must_use]
    pub fn of_scope(self, scope: &Scope) -> Target {
        match scope.location("").strip_prefix('/') {
            Some(folder) => below(&self, folder),
            None => self,
        }
    }

    /// Whether there is a checkpoint of this name.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn has(&self, name: &CheckpointName) -> Result<bool, TargetError> {
        let path = manifest_path(name);
        match self.store.head(&self.path(&path)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error("inspect", &path, &error)),
        }
    }

    /// The manifest of a checkpoint.
    ///
    /// # Errors
    /// There is none of this name; it cannot be read, is damaged, or of another version.
    pub async fn get_manifest(&self, name: &CheckpointName) -> Result<Content, TargetError> {
        let path = manifest_path(name);
        let target = || self.url.to_string();
        let got = match self.store.get(&self.path(&path)).await {
            Ok(got) => got,
            Err(object_store::Error::NotFound { .. }) => {
                return Err(TargetError::Unknown { target: target(), name: name.clone() });
            }
            Err(error) => return Err(self.error("read", &path, &error)),
        };
        let wrong = |source| TargetError::Manifest { target: target(), path: path.clone(), source };
        if got.meta.size > MANIFEST_BYTES_MAX as u64 {
            return Err(wrong(ManifestError::TooLong { bytes: got.meta.size }));
        }
        let bytes = got.bytes().await.map_err(|error| self.error("read", &path, &error))?;
        let content = decode(&bytes).map_err(wrong)?;
        if content.name != *name {
            let what = format!("it is the manifest of {}", content.name);
            return Err(TargetError::Contradiction { target: target(), path, what });
        }
        Ok(content)
    }

    /// Begins to read a run.
    ///
    /// # Errors
    /// It is missing, has another length, or the store fails.
    pub async fn read_run(&self, run: &RunEntry) -> Result<FileStream, TargetError> {
        self.read_file(run.file()).await
    }

    /// Begins to read a file.
    ///
    /// # Errors
    /// It is missing, has another length, or the store fails.
    pub async fn read_file(&self, file: FileEntry) -> Result<FileStream, TargetError> {
        FileStream::open(self, file).await
    }

    /// Reads a shard's small state.
    ///
    /// # Errors
    /// It is missing, cut or damaged, or the store fails.
    pub async fn read_state(&self, state: &StateEntry) -> Result<Bytes, TargetError> {
        let mut file = self.read_file(state.file()).await?;
        let mut bytes = Vec::with_capacity(state.bytes.min(STATE_BYTES_MAX) as usize);
        while let Some(piece) = file.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    }

    /// Puts a run, and says whether its bytes were uploaded: they were not there yet.
    ///
    /// # Errors
    /// [`TargetError`]. A part of the file is never seen.
    pub async fn put_run(&self, run: &Run) -> Result<(RunEntry, bool), TargetError> {
        let (file, is_new) = put(self, FileKind::Run, &run.bytes).await?;
        let entry = RunEntry {
            hash: file.hash,
            table: run.head.table,
            rows: run.head.rows,
            first_key: run.head.first_key,
            last_key: run.head.last_key,
            bytes: file.bytes,
            crc32: file.crc32,
        };
        Ok((entry, is_new))
    }

    /// Puts a shard's small state, and says whether its bytes were uploaded.
    ///
    /// # Errors
    /// [`TargetError`]. A part of the file is never seen.
    pub async fn put_state(&self, state: &Bytes) -> Result<(StateEntry, bool), TargetError> {
        let (file, is_new) = put(self, FileKind::State, state).await?;
        Ok((StateEntry { hash: file.hash, bytes: file.bytes, crc32: file.crc32 }, is_new))
    }

    /// That every file of a checkpoint is there, with its length. What is in them is not looked at.
    ///
    /// # Errors
    /// The first that is missing or has another length; or the store fails.
    pub async fn look_at_all(&self, content: &Content) -> Result<(), TargetError> {
        look_at_files(self, &content.files()).await
    }

    /// Begins a checkpoint. Waits until files are no longer being pruned.
    ///
    /// # Errors
    /// There is one of this name already; files are being pruned for too long; or the store fails.
    pub async fn begin(&self, name: &CheckpointName) -> Result<Writing, TargetError> {
        Writing::begin_within(self, name, writing::PRUNE_WAIT_MAX).await
    }

    /// Makes a checkpoint of files that were put without [`Target::begin`]. It is whole or it is none, but a prune at the same time may
    /// have taken old files that it builds upon: it fails then.
    ///
    /// # Errors
    /// As [`Writing::finish`], and as [`Target::begin`].
    pub async fn finish(&self, content: &Content) -> Result<(), TargetError> {
        self.begin(&content.name).await?.finish(content).await
    }

    /// Gives a checkpoint another name. An interrupted call leaves it under both, and can be repeated.
    ///
    /// # Errors
    /// As [`Target::finish`]; [`TargetError::Exists`] if a different checkpoint has that name.
    pub async fn rename(&self, content: &Content, name: CheckpointName) -> Result<(), TargetError> {
        let renamed = Content { name, ..content.clone() };
        if self.get_manifest(&renamed.name).await.ok().as_ref() != Some(&renamed) {
            self.finish(&renamed).await?;
        }
        manifests::remove_manifest(self, &content.name).await?;
        directory::sync_folder(self, "manifests").await
    }

    /// As [`Target::begin`], and has the mark kept young. Who goes another way while this waits leaves no mark either.
    ///
    /// # Errors
    /// As [`Target::begin`].
    pub async fn begin_kept(&self, name: &CheckpointName) -> Result<KeptWriting, TargetError> {
        let (target, name) = (self.clone(), name.clone());
        let path = manifest_path(&name);
        let begun = tokio::spawn(async move { Ok(target.begin(&name).await?.keep_young()) });
        begun.await.unwrap_or_else(|_| Err(kept::gone(self.url(), path)))
    }

    /// Removes a file. One that is not there is removed.
    pub(crate) async fn remove(&self, path: &str) -> Result<(), TargetError> {
        let place = self.path(path);
        match self.repeated(|| self.store.delete(&place)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("remove", path, &error)),
        }
    }

    fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// Waits until so many bytes may go, in or out.
    async fn may_go(&self, bytes: u64) {
        if let Some(rate) = &self.rate {
            rate.take(bytes).await;
        }
    }

    fn path(&self, relative: &str) -> Path {
        relative.split('/').fold(self.root.clone(), |path, part| path.join(part))
    }

    /// Without credentials: the store's own text is not asked for them.
    fn error(&self, action: &'static str, path: &str, error: &object_store::Error) -> TargetError {
        if matches!(error, object_store::Error::NotFound { .. }) {
            return TargetError::Missing { target: self.url.to_string(), path: path.to_owned() };
        }
        self.store_error(action, path, error)
    }

    fn store_error(&self, action: &'static str, path: &str, error: &object_store::Error) -> TargetError {
        TargetError::Store {
            target: self.url.to_string(),
            action,
            path: path.to_owned(),
            reason: error::reason(error, &self.secrets),
        }
    }

    /// Asks a bucket again when it fails in passing: for what the crate that speaks to buckets does not repeat, or not always. `ask` must be
    /// such that doing it twice is doing it once.
    async fn repeated<T, F>(&self, ask: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut tries = 1;
        loop {
            match ask().await {
                Err(error) if tries < TRIES && !self.is_directory() && is_passing(&error) => tries += 1,
                answer => return answer,
            }
        }
    }

    /// All files of a folder.
    async fn listed(&self, folder: &str) -> Result<Vec<ObjectMeta>, TargetError> {
        let path = self.path(folder);
        let found = self.repeated(|| self.store.list(Some(&path)).try_collect()).await;
        found.map_err(|error| self.list_error(folder, &error))
    }

    /// A folder that is not there has no files. So a store that says "not found" of a listing has lost the bucket, or means something
    /// else, and nobody may take that for an empty folder: a prune would remove all files.
    fn list_error(&self, folder: &str, error: &object_store::Error) -> TargetError {
        self.store_error("list", folder, error)
    }
}
