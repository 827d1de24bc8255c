//! Marks: small files by which who writes a checkpoint and who collects files see each other.
//!
//! Invariants:
//! - a mark is put before its maker looks for the other kind: of two that begin at once, one at least sees the other;
//! - how old a mark is, is a difference of two times of the store's clock: the clocks of those who look do not matter;
//! - a mark that is not renewed grows stale, and is of somebody who died.
//!
//! What a mark says is for people. Nobody reads it: that it is there, and how long ago it was put, is all that counts.
//!
//! Not here: what is done under a mark (`writing`, `crate::prune`).

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use object_store::{ObjectMeta, ObjectStoreExt};
use uuid::Uuid;

use super::put::creates_once;
use super::{PRUNING_STALE_AFTER, Target, TargetError, WRITING_STALE_AFTER};

/// Whose mark it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkKind {
    /// A checkpoint is in the making.
    Writing,
    /// Files are being collected.
    Pruning,
}

impl MarkKind {
    fn folder(self) -> &'static str {
        match self {
            MarkKind::Writing => "writing",
            MarkKind::Pruning => "pruning",
        }
    }

    pub(crate) fn stale_after(self) -> Duration {
        match self {
            MarkKind::Writing => WRITING_STALE_AFTER,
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
        for file in found {
            let Some(name) = file.location.filename() else { continue };
            let path = format!("{}/{name}", self.folder());
            if now.age(&file) < self.stale_after() { young.push(path) } else { stale.push(path) }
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
    fn text(&self) -> String {
        serde_json::json!({ "process": std::process::id(), "about": self.about }).to_string()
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
        mark.write(target).await?;
        Ok(mark)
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
        let renewed = (Instant::now(), SystemTime::now());
        let Mark { kind, about, .. } = &*self;
        let new = Mark { kind: *kind, about: about.clone(), path: new_path(*kind, about), renewed };
        new.write(target).await?;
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

    async fn write(&self, target: &Target) -> Result<(), TargetError> {
        let put = target.store.put(&target.path(&self.path), self.text().into()).await;
        put.map(drop).map_err(|error| target.store_error("write", &self.path, &error))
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
        target.remove(&self.path).await
    }

    /// The store's clock, by the mark that was just put.
    pub(crate) async fn store_time(&self, target: &Target) -> Result<StoreTime, TargetError> {
        let meta = target.store.head(&target.path(&self.path)).await;
        let meta = meta.map_err(|error| target.error("inspect", &self.path, &error))?;
        Ok(StoreTime { at_ms: meta.last_modified.timestamp_millis(), read: self.renewed.0 })
    }
}
