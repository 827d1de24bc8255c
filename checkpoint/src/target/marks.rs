//! Marks: small files by which who writes a checkpoint and who collects files see each other.
//!
//! Invariants:
//! - a mark is put before its maker looks for the other kind: of two that begin at once, one at least sees the other;
//! - how old a mark is, is a difference of two times of the store's clock: the clocks of those who look do not matter;
//! - a mark that is not renewed grows stale, and is of somebody who died.
//!
//! Users may have folders of the same names. A file counts as a marker only with a marker's name and size, and is removed only
//! if it has a marker's contents too.
//!
//! Not here: what is done under a mark (`writing`, `crate::prune`).

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use object_store::{ObjectMeta, ObjectStoreExt};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::put::creates_once;
use super::{Cause, PRUNING_STALE_AFTER, Target, TargetError, WRITING_STALE_AFTER};
use crate::name::CheckpointName;

/// In the name of a prune's marker that expires after [`PRUNING_STALE_AFTER`]. Those of releases up to 0.4.0 lack it, and
/// last as long as a writer's.
pub(crate) const BRIEF: &str = "brief";
const BYTES_MAX: u64 = 128;
/// Between two attempts to remove a marker that the store has failed to remove.
const REMOVE_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The contents of a marker.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Text {
    about: String,
    process: u32,
}

/// What a marker is about, by its file's name. `None` if it is not a marker's.
pub(super) fn about_of(name: &str) -> Option<&str> {
    let stem = name.strip_suffix(".json")?;
    let (about, nonce) = stem.rsplit_once('-').unwrap_or(("", stem));
    let is_nonce = Uuid::try_parse(nonce).is_ok_and(|parsed| parsed.simple().to_string() == nonce);
    (is_nonce && (about.is_empty() || about.parse::<CheckpointName>().is_ok())).then_some(about)
}

/// Removes a stale marker, unless the file only has the name of one.
pub(crate) async fn remove_stale(target: &Target, path: &str) -> Result<(), TargetError> {
    let bytes = match target.read_whole(path, BYTES_MAX).await {
        Ok(read) => read.unwrap_or_default(),
        Err(failure) if failure.cause == Cause::Temporary => return Err(target.error("read", path, failure)),
        Err(_) => return Ok(()),
    };
    let about = path.rsplit('/').next().and_then(about_of);
    match serde_json::from_slice::<Text>(&bytes) {
        Ok(text) if Some(text.about.as_str()) == about => target.remove(path).await,
        _ => Ok(()),
    }
}

/// Whose mark it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkKind {
    /// A checkpoint is in the making.
    Writing,
    /// Files are being collected.
    Pruning,
    /// A checkpoint is being restored.
    Restoring,
}

impl MarkKind {
    fn folder(self) -> &'static str {
        match self {
            MarkKind::Writing => "writing",
            MarkKind::Pruning => "pruning",
            MarkKind::Restoring => "restoring",
        }
    }

    pub(crate) fn stale_after(self) -> Duration {
        match self {
            MarkKind::Writing | MarkKind::Restoring => WRITING_STALE_AFTER,
            MarkKind::Pruning => PRUNING_STALE_AFTER,
        }
    }

    /// The marks of a kind: first the paths of those whose makers live, then of those whose makers died.
    pub(crate) async fn marks(
        self,
        target: &Target,
        now: StoreTime,
    ) -> Result<(Vec<String>, Vec<String>), TargetError> {
        let found = target.listed(self.folder()).await?;
        let (mut young, mut stale) = (Vec::new(), Vec::new());
        for (name, file) in found {
            if file.size > BYTES_MAX || about_of(&name).is_none() {
                continue;
            }
            let path = format!("{}/{name}", self.folder());
            let lasts = if about_of(&name) == Some(BRIEF) { self.stale_after() } else { WRITING_STALE_AFTER };
            if now.age(&file) < lasts { young.push(path) } else { stale.push(path) }
        }
        Ok((young, stale))
    }
}

/// The store's clock, read once and followed since.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoreTime {
    at_ms: i64,
    read: Instant,
}

impl StoreTime {
    /// For whoever changes nothing, and so has no file of its own to look at.
    pub(crate) fn of_this_machine() -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        StoreTime { at_ms: i64::try_from(now.as_millis()).unwrap_or(i64::MAX), read: Instant::now() }
    }

    /// How old a file was when the clock was read: it is at least that old now.
    pub(crate) fn age_at_first(&self, file: &ObjectMeta) -> Duration {
        let then = self.at_ms.saturating_sub(file.last_modified.timestamp_millis());
        Duration::from_millis(u64::try_from(then).unwrap_or(0))
    }

    /// How long ago a file was put. A file of the store's future was put just now.
    pub(crate) fn age(&self, file: &ObjectMeta) -> Duration {
        self.age_at_first(file) + self.read.elapsed()
    }
}

/// A mark that was put, and by whom. Dropping it leaves it where it is.
#[derive(Debug)]
pub(crate) struct Mark {
    kind: MarkKind,
    about: String,
    path: String,
    /// Before it was last put: it is at least this young. A machine that was suspended has a clock that stood still, so both are asked.
    renewed: (Instant, SystemTime),
}

/// A path that no mark has had.
fn new_path(kind: MarkKind, about: &str) -> String {
    let separator = if about.is_empty() { "" } else { "-" };
    format!("{}/{about}{separator}{}.json", kind.folder(), Uuid::new_v4().simple())
}

impl Mark {
    fn text(&self) -> Bytes {
        let text = Text { about: self.about.clone(), process: std::process::id() };
        serde_json::to_vec(&text).unwrap_or_default().into()
    }

    /// How long ago it was put, at most.
    pub(crate) fn age(&self) -> Duration {
        self.renewed.0.elapsed().max(self.renewed.1.elapsed().unwrap_or_default())
    }

    /// Whether everybody takes it for one of somebody who lives, for as long again as one request may last.
    pub(crate) fn is_young(&self) -> bool {
        self.age() < self.kind.stale_after() / 2
    }

    /// Puts a mark. `about` is for people, and a part of its name: a checkpoint's name, or nothing.
    pub(crate) async fn put(target: &Target, kind: MarkKind, about: &str) -> Result<Mark, TargetError> {
        let renewed = (Instant::now(), SystemTime::now());
        let mark = Mark { kind, about: about.to_owned(), path: new_path(kind, about), renewed };
        match mark.write(target).await {
            Ok(()) => Ok(mark),
            // Only the reply may have been lost.
            Err(error) => Err(mark.remove_later(target, error)),
        }
    }

    /// Puts a mark again: it is young then. `false`: somebody may have taken it for stale, whatever was seen before counts no more. It has
    /// another name then: whoever took it for stale removes the old one, and perhaps only now.
    pub(crate) async fn renew(&mut self, target: &Target) -> Result<bool, TargetError> {
        let renewed = (Instant::now(), SystemTime::now());
        if self.is_young() {
            self.write(target).await?;
            // The put itself may have been paused, and come too late.
            if self.age() < self.kind.stale_after() / 4 * 3 {
                self.renewed = renewed;
                return Ok(true);
            }
        }
        let new = Mark::put(target, self.kind, &self.about).await?;
        let old = std::mem::replace(self, new);
        old.remove(target).await?;
        Ok(false)
    }

    /// Puts a mark again if it is time to. `false`: as [`Mark::renew`], or it is about to be so.
    pub(crate) async fn keep_young(&mut self, target: &Target) -> Result<bool, TargetError> {
        if self.age() < self.kind.stale_after() / 8 {
            return Ok(true);
        }
        Ok(self.is_young() && self.renew(target).await?)
    }

    /// Runs `work` while the marker is young, and renews it meanwhile. Otherwise cancels `work` and returns `None`.
    pub(crate) async fn covering<T>(&mut self, target: &Target, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, every) = (std::pin::pin!(work), self.kind.stale_after() / 8);
        while self.is_young() {
            // After a failure, the marker's age decides.
            if matches!(tokio::time::timeout(every, self.keep_young(target)).await, Ok(Ok(false)))
                || !self.is_young()
            {
                break;
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep(every / 4) => {}
                done = &mut work => return Some(done),
            }
        }
        None
    }

    async fn write(&self, target: &Target) -> Result<(), TargetError> {
        let place = &target.path(&self.path);
        let put = target.store.call(|store| async move { store.put(place, self.text().into()).await });
        put.await.map(drop).map_err(|failure| target.store_error("write", &self.path, failure))
    }

    /// That the store creates a file once, as a mark that was put shows.
    pub(crate) async fn keeps_what_is_there(&self, target: &Target) -> Result<(), TargetError> {
        creates_once(target, &self.path, &self.text()).await
    }

    /// As if nobody had renewed it for so long: for tests of pauses.
    #[cfg(test)]
    pub(crate) fn make_old(&mut self, target: &Target, age: Duration) {
        self.renewed.1 -= age;
        if let Some(directory) = &target.directory {
            let file =
                std::fs::File::options().write(true).open(directory.join(&self.path)).expect("the mark");
            file.set_modified(SystemTime::now() - age).expect("changed");
        }
    }

    /// Takes a mark away.
    pub(crate) async fn remove(self, target: &Target) -> Result<(), TargetError> {
        target.remove(&self.path).await.map_err(|error| self.remove_later(target, error))
    }

    /// After a temporary `error`, removes the marker once the store is back. It would block others until it is stale.
    fn remove_later(self, target: &Target, error: TargetError) -> TargetError {
        if error.is_temporary() {
            let (target, until) = (target.clone(), Instant::now() + self.kind.stale_after());
            target.tasks.clone().spawn(async move {
                while target.remove(&self.path).await.is_err() && Instant::now() < until {
                    tokio::time::sleep(REMOVE_AGAIN_AFTER).await;
                }
            });
        }
        error
    }

    /// The store's clock, by the mark that was just put.
    pub(crate) async fn store_time(&self, target: &Target) -> Result<StoreTime, TargetError> {
        let meta =
            target.head(&self.path).await.map_err(|error| target.error("inspect", &self.path, error))?;
        Ok(StoreTime { at_ms: meta.last_modified.timestamp_millis(), read: self.renewed.0 })
    }
}
