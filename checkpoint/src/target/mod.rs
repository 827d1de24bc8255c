//! Where checkpoints lie: a directory, or a bucket of an object store.
//!
//! ```text
//! manifests/<name>.json           one checkpoint
//! files/<hash>.run                rows
//! files/<hash>.state              a shard's metadata
//! writing/<name>-<nonce>.json     a checkpoint in the making
//! pruning/<nonce>.json            files are being collected
//! restoring/<name>-<nonce>.json   a checkpoint is being restored
//! schedules/<hash>.json           the jobs whose schedules a cluster runs here
//! branches/<hash>.json            a job's latest restore
//! forgotten/<id>-<namespace>.ids  forgotten ids: `crate::forget`
//! channels/<name>/<number>.json   a move of a channel: `crate::release`
//! evershard-hints/<period>        the name of the last checkpoint, once there are many
//! archive/...                     the log behind checkpoints: `crate::archive`
//! ```
//!
//! A checkpoint walks in: [`Target::begin`] (a mark) -> [`Target::put_run`], [`Target::put_state`], from any process ->
//! [`Writing::finish`] (all files are there -> the manifest is created -> the mark goes). It walks out: [`Target::get_manifest`] ->
//! [`Target::read_file`].
//!
//! Invariants:
//! - a manifest is created once, and only after every file that it names is there and durable. Only an erasure changes it;
//! - a file's name follows from its bytes, as `crate::hash` describes: putting it again repairs it;
//! - only files with Evershard's names, directly in these folders, are listed or removed;
//! - who writes and who collects files see each other: each makes its mark first and looks for the other's then;
//! - credentials come from the environment, and are in no text that leaves here.
//!
//! Not here: what files and manifests hold (`crate::run`, `crate::manifest`), which may go (`crate::prune`).

pub(crate) mod archived;
mod branches;
#[cfg(feature = "clouds")]
mod bucket;
#[cfg(all(test, feature = "clouds"))]
mod bucket_tests;
mod coding;
#[cfg(feature = "clouds")]
mod credentials;
pub(crate) mod directory;
mod documents;
#[cfg(test)]
mod dying;
mod error;
mod failure;
mod get;
pub(crate) mod hint;
mod inventory;
mod kept;
mod lease;
pub(crate) mod manifests;
mod marks;
mod open;
pub(crate) mod put;
mod rate;
mod redact;
mod restoring;
#[cfg(feature = "clouds")]
mod retry;
mod store;
#[cfg(test)]
mod tests;
mod timeouts;
mod unneeded;
mod writing;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use evershard_proto::namespace::Scope;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ListResult, ObjectMeta, ObjectStoreExt};
use tokio_util::task::TaskTracker;

use crate::manifest::{
    Content, FileEntry, FileKind, MANIFEST_BYTES_MAX, ManifestError, Rank, RunEntry, STATE_BYTES_MAX, Start,
    StateEntry,
};
use crate::name::CheckpointName;
use crate::run::Run;
pub use branches::{Branch, JobKey, branches, note_branches};
#[cfg(test)]
pub(crate) use dying::Dying;
pub use error::TargetError;
pub use failure::Cause;
use failure::Failure;
pub use get::FileStream;
pub use kept::KeptWriting;
pub use lease::{LEASE_RENEWED_EVERY, Lease, Need, Standing};
pub use manifests::Listed;
use manifests::{below, manifest_path};
pub(crate) use marks::{BRIEF, Mark, MarkKind, StoreTime, remove_stale};
pub use open::TargetOptions;
use put::put;
pub use rate::Rate;
pub use restoring::Restoring;
pub(crate) use restoring::being_restored;
use store::Store;
pub use timeouts::stall_limit;
pub(crate) use unneeded::Unneeded;
pub use writing::Writing;

/// A mark of who writes, when it was not renewed for so long, is of somebody who died.
pub const WRITING_STALE_AFTER: Duration = Duration::from_mins(10);
/// A mark of who collects files, when it was not renewed for so long, is of somebody who died. A prune sends no request in the
/// second half of this time.
pub const PRUNING_STALE_AFTER: Duration = Duration::from_secs(40);

/// An opened target. Cheap to clone.
#[derive(Clone)]
pub struct Target {
    store: Arc<Store>,
    root: Path,
    url: Arc<str>,
    /// Of a target that is one.
    directory: Option<Arc<std::path::Path>>,
    rate: Option<Arc<rate::Rate>>,
    bytes_read: Arc<AtomicU64>,
    /// The tasks that keep and remove markers.
    tasks: TaskTracker,
    has_unique_names: bool,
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

    /// The same, with the tasks that keep its markers in `tasks`. A process that waits for them before it ends leaves none.
    #[must_use]
    pub fn tracked_by(self, tasks: TaskTracker) -> Self {
        Target { tasks, ..self }
    }

    /// The same target, for writing the files of a checkpoint of this cluster version.
    #[must_use]
    pub fn at_version(self, cluster_version: u32) -> Self {
        Target { has_unique_names: cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS, ..self }
    }

    /// Waits until its markers are removed, or have expired.
    pub async fn markers_removed(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Why the latest request to a bucket failed, if it did. It may still be retried.
    #[must_use]
    pub fn last_failure(&self) -> Option<String> {
        self.store.last_failure()
    }

    /// When a listing of several pages, or a look at many files, last advanced.
    #[must_use]
    pub fn advanced_at(&self) -> Option<Instant> {
        self.store.activity.advanced_at()
    }

    /// The checkpoints, in ascending order of their names. Other files in their folder are no checkpoints.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn list(&self) -> Result<Vec<Listed>, TargetError> {
        let found = self.listed("manifests").await?;
        let listed = |(name, meta): &(String, ObjectMeta)| {
            Some(Listed::of(name.strip_suffix(".json")?.parse().ok()?, meta))
        };
        let mut checkpoints: Vec<Listed> = found.iter().filter_map(listed).collect();
        checkpoints.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(checkpoints)
    }

    /// The bytes of the files that hold rows and shard states.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn bytes_stored(&self) -> Result<u64, TargetError> {
        Ok(self.listed("files").await?.iter().map(|(_, meta)| meta.size).sum())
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
        Ok(hint::look_up(self, name).await?.is_some())
    }

    /// The manifest of a checkpoint.
    ///
    /// # Errors
    /// There is none of this name; it cannot be read, is damaged, or of another version.
    pub async fn get_manifest(&self, name: &CheckpointName) -> Result<Content, TargetError> {
        let path = manifest_path(name);
        let target = || self.url.to_string();
        let read = match self.read_whole(&path, MANIFEST_BYTES_MAX as u64).await {
            Ok(read) => read,
            Err(failure) if failure.cause == Cause::NotFound => {
                return Err(TargetError::Unknown { target: target(), name: name.clone() });
            }
            Err(failure) => return Err(self.error("read", &path, failure)),
        };
        let wrong = |source| TargetError::Manifest { target: target(), path: path.clone(), source };
        let bytes = read.map_err(|bytes| wrong(ManifestError::TooLong { bytes }))?;
        let content = coding::decode_manifest(self, name, bytes).await?;
        if content.name != *name {
            let what = format!("it is the manifest of {}", content.name);
            return Err(TargetError::Contradiction { target: target(), path, what });
        }
        Ok(content)
    }

    /// The first fields of a manifest. `None` if only reading all of it will tell.
    pub(crate) async fn manifest_start(&self, name: &CheckpointName) -> Result<Option<Start>, TargetError> {
        let path = manifest_path(name);
        let place = &self.path(&path);
        let read = self.store.call(|store| async move { store.get_range(place, 0..Start::BYTES).await });
        match read.await {
            Ok(bytes) => Ok(Start::parse(&bytes)),
            Err(failure) if failure.cause == Cause::Temporary => Err(self.error("read", &path, failure)),
            Err(_) => Ok(None),
        }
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

    /// Reads a shard's metadata.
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

    /// Puts a run.
    ///
    /// # Errors
    /// [`TargetError`]. A part of the file is never seen.
    pub async fn put_run(&self, run: &Run) -> Result<RunEntry, TargetError> {
        let file = put(self, FileKind::Run, &run.bytes).await?;
        Ok(RunEntry {
            hash: file.hash,
            table: run.head.table,
            rows: run.head.rows,
            first_key: run.head.first_key,
            last_key: run.head.last_key,
            bytes: file.bytes,
            crc32: file.crc32,
        })
    }

    /// Puts a shard's metadata.
    ///
    /// # Errors
    /// [`TargetError`]. A part of the file is never seen.
    pub async fn put_state(&self, state: &Bytes) -> Result<StateEntry, TargetError> {
        let file = put(self, FileKind::State, state).await?;
        Ok(StateEntry { hash: file.hash, bytes: file.bytes, crc32: file.crc32 })
    }

    /// That every file of a checkpoint is there, with its length. What is in them is not looked at.
    ///
    /// # Errors
    /// The first that is missing or has another length; or the store fails.
    pub async fn look_at_all(&self, content: &Content) -> Result<(), TargetError> {
        inventory::look_at_files(self, &content.files()).await.map(drop)
    }

    /// Checks that a delta can build on a checkpoint whose manifest was stored at `stored_ms`. Every file of rows must exist
    /// with its length. Those that were written later are read whole, and the oldest and the largest must be readable.
    ///
    /// # Errors
    /// The first that fails; or the store fails.
    pub async fn check_chains(&self, content: &Content, stored_ms: u64) -> Result<(), TargetError> {
        inventory::check_chains(self, content, stored_ms).await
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

    /// Points the followers of the checkpoint of rank `before` to a new one. If that fails, they find it in their next listing.
    pub async fn announce(&self, content: &Content, before: Rank) {
        if let Err(error) = hint::write(self, content, before).await {
            tracing::warn!(%error, "cannot announce a checkpoint; followers will find it later");
        }
    }

    /// Gives a checkpoint another name. An interrupted call leaves it under both, and can be repeated.
    ///
    /// # Errors
    /// As [`Target::finish`]; [`TargetError::Exists`] if a different checkpoint has that name.
    pub async fn rename(&self, content: &Content, name: CheckpointName) -> Result<(), TargetError> {
        let renamed = Content { name, ..content.clone() };
        if self.get_manifest(&renamed.name).await.ok().as_ref() != Some(&renamed) {
            self.begin_kept(&renamed.name).await?.finish(&renamed).await?;
        }
        manifests::remove_manifest(self, &content.name).await?;
        directory::sync_folder(self, "manifests").await
    }

    /// As [`Target::begin`], and has the mark kept young. Who goes another way while this waits leaves no mark either.
    ///
    /// # Errors
    /// As [`Target::begin`].
    pub async fn begin_kept(&self, name: &CheckpointName) -> Result<KeptWriting, TargetError> {
        KeptWriting::begin(self.clone(), name.clone()).await
    }

    /// Removes a file. One that is not there is removed.
    pub(crate) async fn remove(&self, path: &str) -> Result<(), TargetError> {
        let place = &self.path(path);
        match self.store.call(|store| async move { store.delete(place).await }).await {
            Err(failure) if failure.cause != Cause::NotFound => Err(self.error("remove", path, failure)),
            _ => Ok(()),
        }
    }

    async fn head(&self, path: &str) -> Result<ObjectMeta, Failure> {
        let place = &self.path(path);
        match self.store.call(|store| async move { store.head(place).await }).await {
            // The reply to HEAD has no body, so only GET tells expired credentials from a missing permission.
            Err(failure) if failure.is_bare && failure.cause != Cause::Temporary => {
                let options = &GetOptions { range: Some(GetRange::Bounded(0..1)), ..GetOptions::default() };
                let read =
                    self.store.call(|store| async move { store.get_opts(place, options.clone()).await });
                read.await.map(|got| got.meta)
            }
            answer => answer,
        }
    }

    /// A file's bytes, or its length if that exceeds `bytes_max`.
    async fn read_whole(&self, path: &str, bytes_max: u64) -> Result<Result<Bytes, u64>, Failure> {
        let place = &self.path(path);
        let read = self.store.call(|store| async move {
            let got = store.get(place).await?;
            Ok(if got.meta.size > bytes_max { Err(got.meta.size) } else { Ok(got.bytes().await?) })
        });
        read.await
    }

    /// Reads a file only to check its hash.
    async fn read_through(&self, file: FileEntry) -> Result<(), TargetError> {
        let mut stream = self.read_file(file).await?;
        while stream.next().await?.is_some() {}
        Ok(())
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

    fn error(&self, action: &'static str, path: &str, failure: Failure) -> TargetError {
        if failure.cause == Cause::NotFound {
            return TargetError::Missing { target: self.url.to_string(), path: path.to_owned() };
        }
        self.store_error(action, path, failure)
    }

    fn store_error(&self, action: &'static str, path: &str, failure: Failure) -> TargetError {
        let Failure { cause, reason, .. } = failure;
        TargetError::Store { target: self.url.to_string(), action, path: path.to_owned(), reason, cause }
    }

    /// The files directly in a folder, with their names.
    async fn listed(&self, folder: &str) -> Result<Vec<(String, ObjectMeta)>, TargetError> {
        let found = self.entries(folder).await?.objects;
        Ok(children(&self.path(folder), found).collect())
    }

    /// The names of the folders in a folder.
    async fn folders(&self, folder: &str) -> Result<Vec<String>, TargetError> {
        let found = self.entries(folder).await?.common_prefixes;
        Ok(found.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    /// A folder that is not there has no files. So a store that says "not found" of a listing has lost the bucket, or means something
    /// else, and nobody may take that for an empty folder: a prune would remove all files.
    async fn entries(&self, folder: &str) -> Result<ListResult, TargetError> {
        let path = &self.path(folder);
        let found = self.store.call(|store| async move { store.list_with_delimiter(Some(path)).await });
        found.await.map_err(|failure| self.store_error("list", folder, failure))
    }
}

/// The files that are directly in `folder`, with their names. Those in folders below it are not this target's.
fn children(folder: &Path, found: Vec<ObjectMeta>) -> impl Iterator<Item = (String, ObjectMeta)> {
    found.into_iter().filter_map(move |meta| {
        let name = meta.location.filename()?.to_owned();
        let depth = meta.location.prefix_match(folder)?.count();
        (depth == 1).then_some((name, meta))
    })
}
