//! Finds the checkpoint with the newest training state, again and again, with few requests.
//!
//! The order is [`Content::rank`]. File times play no part, because a copy or a rename changes them. A manifest can have many
//! megabytes, so only the start of each is read, once. That gives its rank, or an upper bound for an older manifest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::manifest::{Content, Rank, Start};
use crate::name::CheckpointName;
use crate::target::{Listed, Target, TargetError, hint};

/// Requests at a time.
const READ_AT_ONCE: usize = 16;
/// A target with at most this many checkpoints is listed in every poll.
const FEW: usize = 100;
/// The time between the listings of a larger one, per checkpoint. Their cost per second is therefore constant.
const PAUSE_PER_CHECKPOINT: Duration = Duration::from_millis(2);

/// What is known of one manifest.
#[derive(Debug)]
struct Known {
    listed: Listed,
    /// Never below its true rank.
    rank: Rank,
    /// `None` until its start was read.
    cluster: Option<String>,
    /// It is no checkpoint, or the caller has rejected it.
    is_skipped: bool,
}

/// What is known of a target's checkpoints.
#[derive(Debug, Default)]
pub struct Newest {
    known: BTreeMap<CheckpointName, Known>,
    /// The manifest that was read last.
    last: Option<Arc<Content>>,
    /// The result of the last poll of a large target, and when the next listing is due.
    polled: Option<(Arc<Content>, Instant)>,
}

impl Newest {
    /// Whether followers rely on [`Target::announce`] to find a new checkpoint at once.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.known.len() > FEW
    }

    /// The newest checkpoint, at a cost that does not grow with their number. In a large target, one that was not announced
    /// is found only by the next listing.
    ///
    /// # Errors
    /// As [`Self::find`]. The next poll then lists the target.
    pub async fn poll(&mut self, target: &Target, now: Instant) -> Result<Option<Arc<Content>>, TargetError> {
        if let Some((before, due)) = self.polled.take().filter(|(_, due)| now < *due)
            && let Some(newest) = self.follow_hint(target, before).await?
        {
            self.polled = Some((Arc::clone(&newest), due));
            return Ok(Some(newest));
        }
        self.refresh(target).await?;
        let newest = self.find(target, None).await?;
        let due = now + PAUSE_PER_CHECKPOINT * self.known.len() as u32;
        self.polled = newest.clone().filter(|_| self.is_large()).map(|newest| (newest, due));
        Ok(newest)
    }

    /// `None` if only a listing can tell, because a checkpoint was removed, replaced or written out of order.
    async fn follow_hint(
        &mut self,
        target: &Target,
        before: Arc<Content>,
    ) -> Result<Option<Arc<Content>>, TargetError> {
        if let Some(name) = hint::read(target, &before).await.filter(|name| !self.known.contains_key(name))
            && let Some(listed) = hint::look_up(target, &name).await?
        {
            let content = target.get_manifest(&name).await.ok().filter(|it| it.rank() > before.rank());
            let Some(content) = content else { return Ok(None) };
            let (rank, cluster) = (content.rank(), Some(content.cluster.clone()));
            self.known.insert(name, Known { listed, rank, cluster, is_skipped: false });
            self.last = Some(Arc::new(content));
            return Ok(self.last.clone());
        }
        let version = |listed: &Listed| (listed.created_ms / 1000, listed.manifest_bytes);
        let found = hint::look_up(target, &before.name).await?.as_ref().map(version);
        Ok((found == self.known.get(&before.name).map(|known| version(&known.listed))).then_some(before))
    }

    /// Lists the target, and reads the start of each new manifest.
    ///
    /// # Errors
    /// The store fails.
    pub async fn refresh(&mut self, target: &Target) -> Result<(), TargetError> {
        let (listed, mut before) = (target.list().await?, std::mem::take(&mut self.known));
        self.polled = None;
        let mut new = Vec::new();
        for listed in listed {
            match before.remove(&listed.name).filter(|known| known.listed == listed) {
                Some(known) => drop(self.known.insert(listed.name, known)),
                None => new.push(listed),
            }
        }
        self.last.take_if(|last| !self.known.contains_key(&last.name));
        // A single new manifest is most likely the newest, which is read whole anyway.
        let is_single = new.len() == 1;
        let read = |listed: Listed| {
            let target = target.clone();
            async move {
                let start = if is_single { None } else { target.manifest_start(&listed.name).await? };
                let rank = start.as_ref().map_or(Rank::MAX, Start::rank_at_most);
                let cluster = start.map(|start| start.cluster);
                Ok::<_, TargetError>(Known { listed, rank, cluster, is_skipped: false })
            }
        };
        let mut found = stream::iter(new).map(read).buffer_unordered(READ_AT_ONCE);
        while let Some(known) = found.try_next().await? {
            self.known.insert(known.listed.name.clone(), known);
        }
        Ok(())
    }

    /// The newest checkpoint as of the last refresh, of one cluster or of any.
    ///
    /// # Errors
    /// The store fails, or a manifest that may be the newest cannot be read.
    pub async fn find(
        &mut self,
        target: &Target,
        cluster: Option<&str>,
    ) -> Result<Option<Arc<Content>>, TargetError> {
        let mut damaged = BTreeMap::new();
        loop {
            let fits = |known: &&mut Known| {
                !known.is_skipped
                    && cluster.zip(known.cluster.as_deref()).is_none_or(|(one, other)| one == other)
            };
            let best = self.known.values_mut().filter(fits).max_by_key(|known| known.rank);
            let Some(best) = best else { return Ok(None) };
            let name = best.listed.name.clone();
            if let Some(last) = self.last.as_ref().filter(|last| last.name == name) {
                return Ok(Some(Arc::clone(last)));
            }
            if let Some(error) = damaged.remove(&name) {
                return Err(error);
            }
            match target.get_manifest(&name).await {
                Ok(content) => {
                    (best.rank, best.cluster) = (content.rank(), Some(content.cluster.clone()));
                    self.last = Some(Arc::new(content));
                }
                Err(error) if error.is_no_checkpoint() => best.is_skipped = true,
                Err(error) if error.is_damage() => {
                    // Its start may be wrong, so its file's time has to tell whether an intact one is newer.
                    best.rank = best.rank.min(Rank::at_most(best.listed.created_ms));
                    damaged.insert(name, error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// A rank that no checkpoint exceeds, as of the last [`Self::find`].
    #[must_use]
    pub fn highest(&self) -> Option<Rank> {
        self.known.values().filter(|known| known.rank < Rank::MAX).map(|known| known.rank).max()
    }

    /// Gives a new checkpoint its date and its place in the order. It follows all up to the rank `follows`, whatever the
    /// date is, and the log decides about the others.
    ///
    /// # Errors
    /// The store fails.
    pub async fn place(
        &mut self,
        target: &Target,
        content: &mut Content,
        date_ms: u64,
        follows: Option<Rank>,
    ) -> Result<(), TargetError> {
        self.refresh(target).await?;
        let mut others = Vec::from_iter(self.known.values().filter(|known| !known.is_skipped));
        others.sort_by_key(|known| std::cmp::Reverse(known.rank));
        let (mut before, mut after) = (follows, u64::MAX);
        for known in others {
            if Some(known.rank) <= before {
                break;
            }
            match target.get_manifest(&known.listed.name).await {
                Ok(other) if Some(other.rank()) <= before => {}
                Ok(other) if content.is_after(&other) => before = Some(other.rank()),
                Ok(other) => after = after.min(other.rank().state_ms),
                Err(error) if error.is_temporary() => return Err(error),
                Err(_) => {}
            }
        }
        content.place(date_ms, (before.map_or(0, |rank| rank.state_ms), after));
        Ok(())
    }

    /// Leaves a checkpoint out from now on.
    pub fn skip(&mut self, name: &CheckpointName) {
        self.known.entry(name.clone()).and_modify(|known| known.is_skipped = true);
        self.polled.take_if(|(polled, _)| polled.name == *name);
    }

    /// When a checkpoint's manifest was stored, in milliseconds since 1970 on the store's clock.
    #[must_use]
    pub fn stored_ms(&self, name: &CheckpointName) -> Option<u64> {
        self.known.get(name).map(|known| known.listed.created_ms)
    }

    /// Frees the manifest that was read last.
    pub fn shrink(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::manifest::REPLAYED_SINCE;
    use crate::testing::{content_of, directory};

    async fn newest(target: &Target, known: &mut Newest) -> Result<String, TargetError> {
        known.refresh(target).await?;
        Ok(known.find(target, None).await?.expect("a checkpoint").name.to_string())
    }

    #[tokio::test]
    async fn a_large_target_is_listed_seldom_and_still_followed() {
        let ((home, target), mut known, start) = (directory(), Newest::default(), Instant::now());
        let write = async |number: u64| {
            let mut content = content_of(&target, &number.to_string(), number, Vec::new()).await.unwrap();
            content.cluster_version = 11;
            target.finish(&content).await.unwrap();
            content
        };
        let mut poll = async |seconds: u64| {
            let newest = known.poll(&target, start + Duration::from_secs(seconds)).await.unwrap();
            newest.unwrap().created_ms
        };
        for number in 1..=FEW as u64 + 1 {
            write(number).await;
            assert_eq!(poll(0).await, number);
        }
        // As an older release writes it.
        write(200).await;
        assert_eq!([poll(0).await, poll(1).await], [FEW as u64 + 1, 200]);
        for number in [300, 250] {
            target.announce(&write(number).await, Rank::at_most(200)).await;
            assert_eq!(poll(1).await, 300);
        }
        std::fs::remove_file(home.path().join("manifests/300.json")).unwrap();
        assert_eq!(poll(1).await, 250);

        // Over several periods, of which only the last keeps its file.
        for pair in [250, 400_000, 500_000, 900_000, 2_000_000].windows(2) {
            target.announce(&write(pair[1]).await, Rank::at_most(pair[0])).await;
            assert_eq!(poll(1).await, pair[1]);
        }
        assert_eq!(std::fs::read_dir(home.path().join("evershard-hints")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn file_times_replays_and_other_files_do_not_change_the_newest() {
        let (home, target) = directory();
        let mut kept = Newest::default();
        // A slow upload ends last. A replay of an older release has no `state_ms`.
        let all = [
            ("latest", 20, 20, None),
            ("slow", 30, 10, None),
            ("old", 15, 0, None),
            ("look", 40, 0, Some(15)),
        ];
        for (name, created_ms, state_ms, since) in all {
            let mut content = content_of(&target, name, created_ms, Vec::new()).await.unwrap();
            content.state_ms = state_ms;
            content.metadata.extend(since.map(|since: u64| (REPLAYED_SINCE.to_owned(), since.to_string())));
            target.finish(&content).await.unwrap();
            assert_eq!(newest(&target, &mut kept).await.unwrap(), "latest", "after {name}");
        }
        let manifest = |name: &str| home.path().join(format!("manifests/{name}.json"));
        let file = std::fs::File::options().write(true).open(manifest("latest")).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(1)).unwrap();
        std::fs::write(manifest("deployment"), r#"{"kind": "Deployment"}"#).unwrap();
        for known in [&mut kept, &mut Newest::default()] {
            assert_eq!(newest(&target, known).await.unwrap(), "latest");
        }
        std::fs::write(manifest("torn"), "{").unwrap();
        assert!(newest(&target, &mut kept).await.unwrap_err().is_damage(), "it may be the newest");
    }
}
