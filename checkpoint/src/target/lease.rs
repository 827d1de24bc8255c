//! Lets only one cluster at a time run a job's schedule at a target.
//!
//! Each cluster keeps a file, its *claim*. It adds a job only if no other claim has it, and then reads the others again:
//! of two clusters that do so at once, at least one sees the other and withdraws.
//!
//! ```text
//! holder: lists the claims every 5 s, and writes nothing
//! other:  writes that it waits for the job
//! holder: answers with a new claim       or: does not answer for 30 s, and the other one removes its claim
//! ```
//!
//! So no wall clock is involved. Each claim has a new file name, because a versioned bucket keeps every overwrite.
//!
//! A cluster whose job has stopped holds nothing and sends no requests. Its claim still lists the job as `owned`, which
//! protects the job's checkpoints from a restored copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use object_store::ObjectStoreExt;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Cause, Target, TargetError};
use crate::hash::FileHash;

/// How often to call [`Lease::renew`] while a schedule runs.
pub const LEASE_RENEWED_EVERY: Duration = Duration::from_secs(5);
const EXPIRES_AFTER: Duration = Duration::from_secs(30);
/// For the next meta leader to renew a claim. Shorter than the time between two renewals.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(4);
const FOLDER: &str = "schedules";
const BYTES_MAX: u64 = 1 << 20;
/// Listings in a row of which a file may be gone before it is read.
const LISTINGS_MAX: usize = 3;

type Jobs = BTreeSet<String>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    cluster: String,
    /// It runs their schedules.
    jobs: Jobs,
    /// It would run these, if no other cluster did.
    #[serde(default)]
    waiting: Jobs,
    /// It has checkpoints of these here.
    #[serde(default)]
    owned: Jobs,
    /// Differs in each claim.
    nonce: String,
    /// Its writer has stopped, and does not know whether the rest of its cluster continues.
    is_ending: bool,
}

/// What a cluster wants for one job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Need {
    /// The job can advance, or has steps to save.
    pub runs: bool,
    /// This cluster has checkpoints of it here.
    pub owns: bool,
}

/// Who runs a job's schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// This cluster.
    Held {
        /// At least.
        until: Instant,
        /// The other clusters that own checkpoints of the job. Those must not be deleted.
        owners: Vec<String>,
    },
    /// This other cluster.
    Elsewhere(String),
}

/// Another cluster, as last seen.
#[derive(Debug)]
struct Other {
    claim: Claim,
    /// When this cluster wrote that it waits for one of its jobs.
    asked_at: Option<Instant>,
    /// Set once it has released its claim, which stays until then because it may only be restarting.
    ends_at: Option<Instant>,
}

/// One cluster's claim at one target.
#[derive(Debug)]
pub struct Lease {
    target: Target,
    cluster: String,
    held: Jobs,
    held_until: Instant,
    /// By path, as of the last listing.
    files: BTreeMap<String, Claim>,
    /// By cluster.
    others: BTreeMap<String, Other>,
    /// A claim has appeared that concerns a job of this one.
    owes_answer: bool,
    /// Whether the last renewal succeeded. While the store fails, the others cannot answer either.
    was_reachable: bool,
}

fn path_of(cluster: &str, nonce: &str) -> String {
    format!("{FOLDER}/{}.json", FileHash::of(format!("{cluster}{nonce}").as_bytes()))
}

impl Lease {
    /// Holds nothing yet.
    #[must_use]
    pub fn new(target: Target, cluster: String) -> Self {
        let (held, files, others, owes_answer, was_reachable) = Default::default();
        let held_until = Instant::now();
        Lease { target, cluster, held, held_until, files, others, owes_answer, was_reachable }
    }

    /// The name under which it claims.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Claims the running jobs that no other cluster has, and gives up the rest. May be cancelled.
    ///
    /// # Errors
    /// The store fails.
    pub async fn renew(
        &mut self,
        needs: &BTreeMap<String, Need>,
    ) -> Result<BTreeMap<String, Standing>, TargetError> {
        let began = Instant::now();
        if !std::mem::take(&mut self.was_reachable) {
            for other in self.others.values_mut() {
                (other.asked_at, other.ends_at) = (None, other.ends_at.and(Some(began + EXPIRES_AFTER)));
            }
        }
        self.held.retain(|_| began < self.held_until);
        self.read_others(needs).await?;
        let mut claim = self.claim(needs, |_| true);
        self.publish(&claim).await?;
        if !claim.jobs.is_subset(&self.held) {
            self.read_others(needs).await?;
            claim = self.claim(needs, |job| claim.jobs.contains(job));
            self.publish(&claim).await?;
        }
        for other in self.others.values_mut() {
            let is_asked = !other.claim.jobs.is_disjoint(&claim.waiting);
            other.asked_at = is_asked.then(|| other.asked_at.unwrap_or_else(Instant::now));
        }
        (self.held, self.held_until, self.was_reachable) = (claim.jobs, began + EXPIRES_AFTER * 2 / 3, true);
        let standing = |job: &String| match self.held.contains(job) {
            true => {
                Some(Standing::Held { until: self.held_until, owners: self.owners(job).cloned().collect() })
            }
            false => self.obstacle(job),
        };
        Ok(needs.keys().filter_map(|job| Some((job.clone(), standing(job)?))).collect())
    }

    /// Lets a cluster that is restored later continue at once, or after a few seconds if another node
    /// `may_continue` this claim.
    ///
    /// # Errors
    /// The store fails. The claim expires then.
    pub async fn release(mut self, may_continue: bool) -> Result<(), TargetError> {
        self.read_files().await?;
        let own = self.files.values().find(|claim| may_continue && claim.cluster == self.cluster);
        self.publish(&Claim { is_ending: true, ..own.cloned().unwrap_or_default() }).await
    }

    /// See [`Target::last_failure`].
    #[must_use]
    pub fn last_failure(&self) -> Option<String> {
        self.target.last_failure()
    }

    fn owners<'a>(&'a self, job: &'a str) -> impl Iterator<Item = &'a String> {
        self.others
            .iter()
            .filter(move |(_, other)| other.claim.owned.contains(job))
            .map(|(cluster, _)| cluster)
    }

    fn obstacle(&self, job: &str) -> Option<Standing> {
        let holder = self.others.iter().find(|(_, other)| other.claim.jobs.contains(job));
        holder.map(|(cluster, _)| Standing::Elsewhere(cluster.clone()))
    }

    fn claim(&self, needs: &BTreeMap<String, Need>, may_take: impl Fn(&String) -> bool) -> Claim {
        let mut claim = Claim { cluster: self.cluster.clone(), ..Claim::default() };
        for (job, need) in needs {
            let is_free = self.held.contains(job) || self.obstacle(job).is_none();
            let list = if is_free && may_take(job) { &mut claim.jobs } else { &mut claim.waiting };
            list.extend(need.runs.then(|| job.clone()));
            claim.owned.extend(need.owns.then(|| job.clone()));
        }
        claim
    }

    async fn read_files(&mut self) -> Result<(), TargetError> {
        for _ in 0..LISTINGS_MAX {
            let (mut files, mut is_whole) = (BTreeMap::new(), true);
            for (name, _) in self.target.listed(FOLDER).await? {
                let path = format!("{FOLDER}/{name}");
                if name.strip_suffix(".json").is_none_or(|stem| stem.parse::<FileHash>().is_err()) {
                    continue;
                }
                // A file that is named after its nonce never changes.
                let known =
                    self.files.get(&path).filter(|claim| path == path_of(&claim.cluster, &claim.nonce));
                let claim = match known {
                    Some(known) => Some(known.clone()),
                    None => match self.target.read_whole(&path, BYTES_MAX).await {
                        Ok(bytes) => serde_json::from_slice::<Claim>(&bytes.unwrap_or_default()).ok(),
                        // The listing may lack its successor.
                        Err(failure) if failure.cause == Cause::NotFound => {
                            is_whole = false;
                            continue;
                        }
                        Err(failure) => return Err(self.target.error("read", &path, failure)),
                    },
                };
                // Below cluster version 11, a claim's file name had no nonce.
                let is_named =
                    |it: &Claim| ["", &it.nonce].iter().any(|nonce| path == path_of(&it.cluster, nonce));
                files.extend(claim.filter(is_named).map(|claim| (path, claim)));
            }
            self.files = files;
            if is_whole {
                break;
            }
        }
        Ok(())
    }

    async fn read_others(&mut self, needs: &BTreeMap<String, Need>) -> Result<(), TargetError> {
        let began = Instant::now();
        self.read_files().await?;
        let (now, mut found) = (Instant::now(), BTreeMap::<&String, Claim>::new());
        // A cluster has two files while it replaces its claim.
        for claim in self.files.values().filter(|claim| claim.cluster != self.cluster) {
            let all = found.entry(&claim.cluster).or_insert(Claim { is_ending: true, ..Claim::default() });
            all.jobs.extend(claim.jobs.iter().cloned());
            all.waiting.extend(claim.waiting.iter().cloned());
            all.owned.extend(claim.owned.iter().cloned());
            all.nonce += &claim.nonce;
            all.is_ending &= claim.is_ending;
        }
        for (cluster, other) in &mut self.others {
            if found.get(cluster).is_none_or(|claim| claim.is_ending) {
                other.ends_at.get_or_insert(now + EXPIRES_AFTER);
            }
        }
        for (cluster, claim) in found {
            let known = self.others.get(cluster);
            if known.is_none_or(|known| !claim.is_ending && (known.claim != claim || known.ends_at.is_some()))
            {
                let runs = |job| needs.get(job).is_some_and(|need| need.runs);
                self.owes_answer |= claim.jobs.union(&claim.waiting).any(runs);
                let ends_at = claim.is_ending.then(|| now + HANDED_OVER_WITHIN);
                self.others.insert(cluster.clone(), Other { claim, asked_at: None, ends_at });
            }
        }
        let is_dead = |other: &Other| {
            [other.asked_at.map(|at| at + EXPIRES_AFTER), other.ends_at]
                .iter()
                .flatten()
                .any(|end| *end <= began)
        };
        let dead = self.others.iter().filter(|(_, other)| is_dead(other)).map(|(cluster, _)| cluster.clone());
        for cluster in Vec::from_iter(dead) {
            self.remove_files(&cluster, "").await?;
            self.others.remove(&cluster);
        }
        Ok(())
    }

    /// Makes `claim` this cluster's only file, unless it is so already and nobody waits for an answer.
    async fn publish(&mut self, claim: &Claim) -> Result<(), TargetError> {
        let mut own = self.files.values().filter(|it| it.cluster == self.cluster);
        let is_same = |it: &Claim| *it == Claim { nonce: it.nonce.clone(), ..claim.clone() };
        if own.next().is_some_and(is_same) && own.next().is_none() && !self.owes_answer {
            return Ok(());
        }
        let mut path = String::new();
        if [&claim.jobs, &claim.waiting, &claim.owned].iter().any(|jobs| !jobs.is_empty()) {
            let claim = Claim { nonce: uuid::Uuid::new_v4().to_string(), ..claim.clone() };
            path = path_of(&claim.cluster, &claim.nonce);
            let (place, bytes) = (&self.target.path(&path), &serde_json::to_vec(&claim).unwrap_or_default());
            let put =
                self.target.store.call(|store| async move { store.put(place, bytes.clone().into()).await });
            put.await.map_err(|failure| self.target.store_error("write", &path, failure))?;
            self.files.insert(path.clone(), claim);
        }
        self.owes_answer = false;
        self.remove_files(&self.cluster.clone(), &path).await
    }

    async fn remove_files(&mut self, cluster: &str, kept: &str) -> Result<(), TargetError> {
        let theirs = self.files.iter().filter(|(path, claim)| claim.cluster == cluster && *path != kept);
        for path in Vec::from_iter(theirs.map(|(path, _)| path.clone())) {
            self.target.remove(&path).await?;
            self.files.remove(&path);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::testing::directory;

    const RUNS: Need = Need { runs: true, owns: false };

    async fn standing(lease: &mut Lease, job: &str, need: Need) -> Option<Standing> {
        lease.renew(&[(job.to_owned(), need)].into()).await.unwrap().remove(job)
    }

    async fn holds(lease: &mut Lease, job: &str) -> bool {
        matches!(standing(lease, job, RUNS).await, Some(Standing::Held { .. }))
    }

    fn let_pass(lease: &mut Lease, time: Duration) {
        lease.held_until -= time;
        let times = lease.others.values_mut().flat_map(|other| [&mut other.asked_at, &mut other.ends_at]);
        times.flatten().for_each(|at| *at -= time);
    }

    async fn names(target: &Target) -> Vec<String> {
        target.listed(FOLDER).await.unwrap().into_iter().map(|(name, _)| name).collect()
    }

    #[tokio::test]
    async fn a_job_passes_to_another_cluster_only_after_silence_or_a_release() {
        let (_home, target) = directory();
        let lease = |cluster: &str| Lease::new(target.clone(), cluster.to_owned());
        let mut production = Lease::new(target.clone(), "production".into());
        let (mut drill, mut third) = (lease("drill"), lease("third"));
        assert!(holds(&mut third, "other job").await);
        for _ in 0..2 {
            assert!(holds(&mut production, "job").await);
            assert!(!holds(&mut drill, "job").await);
            let_pass(&mut drill, EXPIRES_AFTER);
        }
        assert!(holds(&mut drill, "job").await, "production did not answer");
        assert!(!holds(&mut lease("fourth"), "other job").await, "nobody has asked the third one");
        let_pass(&mut production, EXPIRES_AFTER);
        assert!(!holds(&mut production, "job").await);

        drill.release(true).await.unwrap();
        let mut late = lease("late");
        assert!(!holds(&mut late, "job").await, "another node may lead in a moment");
        let_pass(&mut late, HANDED_OVER_WITHIN);
        assert!(holds(&mut late, "job").await);
        late.release(false).await.unwrap();
        assert!(!holds(&mut production, "job").await, "it may only be restarting");
        assert!(holds(&mut lease("requeued"), "job").await);

        for round in 0..10 {
            let (mut one, mut other, job) = (lease("one"), lease("other"), round.to_string());
            assert_ne!(tokio::join!(holds(&mut one, &job), holds(&mut other, &job)), (true, true));
        }
    }

    #[tokio::test]
    async fn a_claim_of_an_older_release_holds_until_it_expires() {
        let (_home, target) = directory();
        let claim = Claim {
            cluster: "old".into(),
            jobs: ["job".into()].into(),
            nonce: "1".into(),
            ..Claim::default()
        };
        let place = &target.path(&path_of("old", ""));
        let bytes = &serde_json::to_vec(&claim).unwrap();
        target.store.call(|store| async move { store.put(place, bytes.clone().into()).await }).await.unwrap();
        let mut lease = Lease::new(target.clone(), "new".into());
        assert!(!holds(&mut lease, "job").await);
        let_pass(&mut lease, EXPIRES_AFTER);
        assert!(holds(&mut lease, "job").await);
    }

    #[tokio::test]
    async fn a_holder_writes_once_for_each_question_and_under_a_new_name() {
        let (_home, target) = directory();
        let lease = |cluster: &str| Lease::new(target.clone(), cluster.to_owned());
        let (mut production, mut seen) = (lease("production"), BTreeSet::new());
        for files in [1, 3] {
            for _ in 0..3 {
                assert!(holds(&mut production, "job").await);
                seen.extend(names(&target).await);
            }
            assert_eq!(seen.len(), files);
            assert!(!holds(&mut lease("killed drill"), "job").await);
        }
        assert_eq!(names(&target).await.len(), 2);
    }

    #[tokio::test]
    async fn a_stopped_job_keeps_its_checkpoints_from_a_copy_until_its_cluster_ends() {
        let (_home, target) = directory();
        let lease = |cluster: &str| Lease::new(target.clone(), cluster.to_owned());
        let (mut production, mut copy) = (lease("production"), lease("copy"));
        assert_eq!(standing(&mut production, "job", Need { owns: true, ..Need::default() }).await, None);
        let held = standing(&mut copy, "job", RUNS).await;
        assert_matches!(held, Some(Standing::Held { owners, .. }) if owners == ["production"]);

        production.release(false).await.unwrap();
        copy.release(false).await.unwrap();
        let held = standing(&mut lease("requeued"), "job", RUNS).await;
        assert_matches!(held, Some(Standing::Held { owners, .. }) if owners.is_empty());
    }
}
