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

mod archived;
#[cfg(feature = "clouds")]
mod bucket;
#[cfg(all(test, feature = "clouds"))]
mod bucket_tests;
#[cfg(feature = "clouds")]
mod credentials;
mod directory;
#[cfg(test)]
mod dying;
mod error;
mod get;
mod kept;
mod manifests;
mod marks;
mod open;
mod put;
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

use futures_util::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};

#[cfg(test)]
pub(crate) use dying::Dying;
pub use error::TargetError;
pub use get::FileStream;
pub use kept::KeptWriting;
pub use manifests::Listed;
pub(crate) use marks::{Mark, MarkKind, StoreTime};
pub use open::TargetOptions;
use put::is_passing;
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
    /// The URL, as users call it.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    fn is_directory(&self) -> bool {
        self.directory.is_some()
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
