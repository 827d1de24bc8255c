//! Lets only one cluster at a time run a job's schedule at a target.
//!
//! Each cluster keeps a file that lists its jobs, and rewrites it every few seconds. It adds a job only if no other file
//! has it, and then reads the others again: of two clusters that do so at once, at least one sees the other and
//! withdraws. A file is dead once its reader has seen no change for a while, so no wall clock is involved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use object_store::ObjectStoreExt;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Cause, Target, TargetError};
use crate::hash::FileHash;

/// How often to call [`Lease::renew`].
pub const LEASE_RENEWED_EVERY: Duration = Duration::from_secs(5);
const EXPIRES_AFTER: Duration = Duration::from_secs(30);
/// For the next meta leader to renew a claim. Shorter than the time between two renewals.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(4);
const FOLDER: &str = "schedules";
const BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    cluster: String,
    jobs: BTreeSet<String>,
    /// Differs at each renewal.
    nonce: String,
    /// Its writer has stopped, and does not know whether the rest of its cluster continues.
    is_ending: bool,
}

impl Claim {
    fn lasts(&self) -> Duration {
        if self.is_ending { HANDED_OVER_WITHIN } else { EXPIRES_AFTER }
    }
}

/// Who runs a job's schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// This cluster, at least until then.
    Held(Instant),
    /// The cluster with this id.
    Elsewhere(String),
}

/// One cluster's claim at one target.
#[derive(Debug)]
pub struct Lease {
    target: Target,
    cluster: String,
    held: BTreeSet<String>,
    held_until: Instant,
    /// By path, the other claims and when they last changed. One that was released stays until it expires, because its
    /// cluster may only be restarting.
    others: BTreeMap<String, (Claim, Instant)>,
    /// Whether the last renewal succeeded. While the store fails, the others cannot renew either.
    was_reachable: bool,
}

fn path_of(cluster: &str) -> String {
    format!("{FOLDER}/{}.json", FileHash::of(cluster.as_bytes()))
}

impl Lease {
    /// Holds nothing yet.
    #[must_use]
    pub fn new(target: Target, cluster: String) -> Self {
        let (held, others) = Default::default();
        Lease { target, cluster, held, held_until: Instant::now(), others, was_reachable: false }
    }

    /// Claims those of `jobs` that no other cluster has, and gives up the rest. May be cancelled.
    ///
    /// # Errors
    /// The store fails.
    pub async fn renew(
        &mut self,
        jobs: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Standing>, TargetError> {
        let began = Instant::now();
        if !std::mem::take(&mut self.was_reachable) {
            self.others.values_mut().for_each(|(_, changed)| *changed = began);
        }
        self.held.retain(|_| began < self.held_until);
        self.read_others().await?;
        let mut claimed = self.available(jobs);
        self.write(&claimed, false).await?;
        if !claimed.is_subset(&self.held) {
            self.read_others().await?;
            let uncontested = self.available(&claimed);
            if uncontested != claimed {
                self.write(&uncontested, false).await?;
                claimed = uncontested;
            }
        }
        (self.held, self.held_until, self.was_reachable) = (claimed, began + EXPIRES_AFTER * 2 / 3, true);
        let standing = |job: &String| match self.held.contains(job) {
            true => Some(Standing::Held(self.held_until)),
            false => self.holder(job).cloned().map(Standing::Elsewhere),
        };
        Ok(jobs.iter().filter_map(|job| Some((job.clone(), standing(job)?))).collect())
    }

    /// Lets a cluster that is restored later continue at once, or after a few seconds if another node
    /// `may_continue` this claim.
    ///
    /// # Errors
    /// The store fails. The claim expires then.
    pub async fn release(mut self, may_continue: bool) -> Result<(), TargetError> {
        self.held.retain(|_| may_continue);
        self.write(&self.held, true).await
    }

    /// See [`Target::last_failure`].
    #[must_use]
    pub fn last_failure(&self) -> Option<String> {
        self.target.last_failure()
    }

    fn holder(&self, job: &str) -> Option<&String> {
        self.others.values().find(|(claim, _)| claim.jobs.contains(job)).map(|(claim, _)| &claim.cluster)
    }

    fn available(&self, jobs: &BTreeSet<String>) -> BTreeSet<String> {
        jobs.iter().filter(|job| self.held.contains(*job) || self.holder(job).is_none()).cloned().collect()
    }

    async fn read_others(&mut self) -> Result<(), TargetError> {
        let (target, began) = (&self.target, Instant::now());
        for (name, _) in target.listed(FOLDER).await? {
            let path = format!("{FOLDER}/{name}");
            let is_claim = name.strip_suffix(".json").is_some_and(|stem| stem.parse::<FileHash>().is_ok());
            if !is_claim || path == path_of(&self.cluster) {
                continue;
            }
            let bytes = match target.read_whole(&path, BYTES_MAX).await {
                Err(failure) if failure.cause == Cause::NotFound => continue,
                read => read.map_err(|failure| target.error("read", &path, failure))?.unwrap_or_default(),
            };
            if let Ok(claim) = serde_json::from_slice::<Claim>(&bytes)
                && path == path_of(&claim.cluster)
                && self.others.get(&path).is_none_or(|(known, _)| *known != claim && !claim.is_ending)
            {
                self.others.insert(path, (claim, Instant::now()));
            }
        }
        let dead = self.others.iter().filter(|(_, (claim, changed))| *changed + claim.lasts() <= began);
        for path in Vec::from_iter(dead.map(|(path, _)| path.clone())) {
            target.remove(&path).await?;
            self.others.remove(&path);
        }
        Ok(())
    }

    async fn write(&self, jobs: &BTreeSet<String>, is_ending: bool) -> Result<(), TargetError> {
        let (target, path) = (&self.target, path_of(&self.cluster));
        if jobs.is_empty() {
            return target.remove(&path).await;
        }
        let claim = Claim {
            cluster: self.cluster.clone(),
            jobs: jobs.clone(),
            nonce: uuid::Uuid::new_v4().to_string(),
            is_ending,
        };
        let (place, bytes) = (&target.path(&path), &serde_json::to_vec(&claim).unwrap_or_default());
        let put = target.store.call(|store| async move { store.put(place, bytes.clone().into()).await });
        put.await.map(drop).map_err(|failure| target.store_error("write", &path, failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn holds(lease: &mut Lease, job: &str) -> bool {
        matches!(lease.renew(&[job.to_owned()].into()).await.unwrap().get(job), Some(Standing::Held(_)))
    }

    fn let_expire(lease: &mut Lease) {
        lease.held_until -= EXPIRES_AFTER;
        lease.others.values_mut().for_each(|(_, changed)| *changed -= EXPIRES_AFTER);
    }

    #[tokio::test]
    async fn a_job_passes_to_another_cluster_only_after_silence_or_a_release() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::create(&format!("file://{}", directory.path().display())).unwrap();
        let lease = |cluster: &str| Lease::new(target.clone(), cluster.to_owned());
        let (mut production, mut drill) = (lease("production"), lease("drill"));
        for _ in 0..2 {
            assert!(holds(&mut production, "job").await);
            assert!(!holds(&mut drill, "job").await);
            let_expire(&mut drill);
        }
        assert!(holds(&mut lease("third"), "other job").await);
        assert!(holds(&mut drill, "job").await, "production was silent");
        let_expire(&mut production);
        assert!(!holds(&mut production, "job").await);

        drill.release(true).await.unwrap();
        let mut late = lease("late");
        assert!(!holds(&mut late, "job").await, "another node may lead in a moment");
        late.others.values_mut().for_each(|(_, changed)| *changed -= HANDED_OVER_WITHIN);
        assert!(holds(&mut late, "job").await);
        late.release(false).await.unwrap();
        assert!(!holds(&mut production, "job").await, "it may only be restarting");
        assert!(holds(&mut lease("requeued"), "job").await);

        for round in 0..20 {
            let (mut one, mut other, job) = (lease("one"), lease("other"), round.to_string());
            assert_ne!(tokio::join!(holds(&mut one, &job), holds(&mut other, &job)), (true, true));
        }
    }
}
