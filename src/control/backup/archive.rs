//! The archive: what groups have committed goes to a target, so that a checkpoint can be replayed to any later point.
//!
//! Each node archives the groups that it leads, a segment an interval or whenever one is full. A new leader goes on where the target's listing ends.
//! Nodes tell each other how far they are, with their status: a follower keeps its log for the leader that it may become, and
//! archives it when the leader does not.
//!
//! Invariants:
//! - only what was applied here is archived: it is committed, and never changes;
//! - a replica's log stays until it is archived, up to `archive_hold_bytes`; then the disk goes before, and the segment behind the gap says so;
//! - a shard's archive begins behind its first cut: what comes before, loads of a restore for example, nobody can replay. That of a half
//!   begins with the entry that gave it its parent's state;
//! - a group that a restore or a split replaces is archived to its end before it goes, whoever is started again meanwhile (`leaving`);
//! - a group that is gone is known for as long as somebody may have a replica of it, which waits to hear how far it is.
//!
//! Not here: what a segment is (`evershard_checkpoint::archive`), one group's turn (`turn`), replaying (`replays`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::GroupArchive;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_meta::state::{META_GROUP, is_gone};
use evershard_node::group::Proposer;
use evershard_node::peer::{Liveness, RecoveryEpoch};
use evershard_node::replica::{IdentityStore, MetaView, Replicas};
use evershard_process::random_id;
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ArchiveCheck, BackupProblem, ForkArchive, NodeStatus};
use evershard_proto::v1::{ArchivedGroup, MetaState};
use evershard_telemetry::metric_definitions as metric;
use futures_util::future::join;
use futures_util::{StreamExt, stream};
use leaving::{ArchiveRetention, Leaving};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use turn::{GroupTurns, Led, Pace};

use self::history::{Checked, End};
use super::lineage::log_of;
use super::target::{open, stalled};

mod history;
pub(super) mod leaving;
mod turn;

/// Groups that are archived at a time: each has a segment or two in memory.
const GROUPS_AT_ONCE: usize = 4;
/// How soon a new leader compares its log with the archive.
const CHECK_EVERY: Duration = Duration::from_millis(250);
const FORK_WITHIN: Duration = Duration::from_secs(5);

/// Where this node archives to, and how far the groups are.
#[derive(Debug, Default)]
pub struct Archive {
    is_on: bool,
    /// During a round of turns: the target, and when the round last made progress.
    running: Mutex<Option<(Target, Instant)>>,
    /// By group, the last entry that is archived, as far as this node knows.
    known: Mutex<HashMap<u64, u64>>,
    /// When `known` last grew.
    advanced_at: Mutex<Option<Instant>>,
    /// Locked before `known`, which is of the same fork.
    checked: Mutex<Checked>,
    leaving: Leaving,
    /// The errors of the groups whose last upload failed. Each lives as long as its group's turn keeps it.
    failures: Mutex<Vec<std::sync::Weak<String>>>,
}

impl Archive {
    /// An empty URL is no archive.
    ///
    /// # Errors
    /// It is no URL of a target. Whatever else keeps the target from opening is reported by health, and stops no node.
    pub(crate) fn new(url: &str) -> Result<Self, TargetError> {
        match Target::check_url(url) {
            Err(error @ (TargetError::Url { .. } | TargetError::Directory { .. })) if !url.is_empty() => {
                Err(error)
            }
            _ => Ok(Archive { is_on: !url.is_empty(), ..Archive::default() }),
        }
    }

    pub fn problem(&self) -> Option<BackupProblem> {
        let failure = self.failures.lock().iter().find_map(std::sync::Weak::upgrade);
        let detail = failure.map(|failure| failure.to_string()).or_else(|| {
            let (target, since) = self.running.lock().clone()?;
            stalled(Some(&target), since, Instant::now())
        });
        let detail = detail.or_else(|| self.checked.lock().problem())?;
        Some(BackupProblem {
            kind: Kind::Archive.into(),
            namespace: "*".to_owned(),
            subject: String::new(),
            detail,
        })
    }

    /// A segment has reached the target.
    fn progressed(&self) {
        if let Some((_, since)) = &mut *self.running.lock() {
            *since = Instant::now();
        }
    }

    fn failed(&self, error: String) -> Arc<String> {
        let (error, mut failures) = (Arc::new(error), self.failures.lock());
        failures.retain(|failure| failure.strong_count() > 0);
        failures.push(Arc::downgrade(&error));
        error
    }

    /// On the meta leader, starts the archive unless it has begun. An earlier checkpoint could not be replayed.
    /// `under` gives the archive's fork and the recovery epoch.
    pub(super) async fn begin(&self, under: impl Fn() -> (u64, u64)) {
        const WITHIN: Duration = Duration::from_secs(5);
        let deadline = Instant::now() + WITHIN;
        let has_begun = || {
            let checked = self.checked.lock();
            checked.under == under() && checked.is_open() && self.index(META_GROUP).is_some()
        };
        while self.is_on && !has_begun() {
            if Instant::now() >= deadline {
                tracing::warn!("the archive does not answer, so this checkpoint may not be replayable");
                return;
            }
            self.leaving.announce();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn index(&self, group: u64) -> Option<u64> {
        self.known.lock().get(&group).copied()
    }

    fn note(&self, group: u64, index: u64) {
        let mut known = self.known.lock();
        if known.get(&group) < Some(&index) {
            known.insert(group, index);
            *self.advanced_at.lock() = Some(Instant::now());
        }
    }

    /// Follows the cluster's state. Returns whether the archive has moved to a new folder.
    fn update(&self, state: &MetaState, recovery_epoch: u64) -> bool {
        let mut checked = self.checked.lock();
        let has_forked = checked.under.0 != state.archive_fork;
        if has_forked {
            self.known.lock().clear();
        }
        checked.update(state, recovery_epoch);
        has_forked
    }

    /// Which groups are checked, and how far they are, for other nodes.
    pub fn report(&self) -> (ArchiveCheck, Vec<ArchivedGroup>) {
        let checked = self.checked.lock();
        (checked.report(), self.marks())
    }

    fn marks(&self) -> Vec<ArchivedGroup> {
        let known = self.known.lock();
        let mut marks: Vec<_> =
            known.iter().map(|(group, index)| ArchivedGroup { group: *group, index: *index }).collect();
        marks.sort_by_key(|mark| mark.group);
        marks
    }

    /// Takes in what another node of the cluster knows. Of a group that is gone only who has a replica (`held`) is to hear: the others
    /// would remind each other of it for ever.
    fn hear(&self, marks: &[ArchivedGroup], state: &MetaState, held: &HashSet<u64>) {
        let concerns = |group: u64| held.contains(&group) || !is_gone(state, group);
        let heard = marks.iter().filter(|mark| concerns(mark.group));
        heard.for_each(|mark| self.note(mark.group, mark.index));
    }

    /// Forgets groups that are gone when nobody waits for the end of their log any more, here or elsewhere.
    fn forget_gone(&self, state: &MetaState, held: &HashSet<u64>, may_be_elsewhere: impl Fn(u64) -> bool) {
        let is_needed =
            |group: u64| held.contains(&group) || !is_gone(state, group) || may_be_elsewhere(group);
        self.known.lock().retain(|group, _| is_needed(*group));
        self.leaving.forget_all_but(held);
    }
}

/// Archives the logs of the groups that this node leads.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Archiver {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    archive: Arc<Archive>,
    liveness: Arc<Liveness>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    retention: Arc<ArchiveRetention>,
    proposer: Arc<Proposer>,
    recovery: RecoveryEpoch,
}

impl Archiver {
    /// Runs until `stop`; ends at once when nothing is archived.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        if !self.archive.is_on {
            return;
        }
        let pace = Pace::of(&self.config);
        let Some(target) = stop.run_until_cancelled(self.open_target(pace.interval)).await else { return };
        // By group that is followed here: how far its archive is, since it has been behind.
        let mut behind: HashMap<u64, (Option<u64>, Instant)> = HashMap::new();
        let mut turns: HashMap<u64, GroupTurns> = HashMap::new();
        let (mut due_at, mut failure) = (Instant::now() + pace.interval, None);
        loop {
            let pause = if failure.is_some() {
                pace.interval
            } else {
                due_at.saturating_duration_since(Instant::now()).min(CHECK_EVERY)
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                () = self.archive.leaving.has_news() => due_at = Instant::now(),
            }
            let (epoch, state) = (self.recovery.get(), self.view.meta_state());
            if state.cluster_id.is_empty() {
                due_at = due_at.max(Instant::now() + CHECK_EVERY);
                continue;
            }
            if self.archive.update(&state, epoch) {
                turns.clear();
            }
            let Some(checked) = stop.run_until_cancelled(self.check(&target, &state)).await else { return };
            if let (Err(error), None) = (&checked, &failure) {
                tracing::warn!(error, "cannot archive the log; retaining it and retrying");
            }
            failure = checked.err().map(|error| self.archive.failed(error));
            self.archive.update(&state, epoch);
            if Instant::now() < due_at {
                continue;
            }
            self.hold_logs();
            self.forget_gone_groups();
            // Only a leader with a lease can state that its archive is complete up to now.
            futures_util::future::join_all(self.replicas.shards().iter().map(|replica| replica.raft.lease()))
                .await;
            let (cluster, mut led) = (log_of(&state), self.groups());
            let all = led.len();
            led.retain(|led| {
                let checked = self.archive.checked.lock();
                checked.is_open() && !checked.is_due(led) && epoch == self.recovery.get()
            });
            let pause = if led.len() < all { pace.interval.min(CHECK_EVERY) } else { pace.interval };
            let was_behind = std::mem::take(&mut behind);
            led.retain(|led| {
                let archived = self.archive.index(led.group);
                if led.leads() || !led.is_archived() || archived >= Some(led.applied) {
                    return led.leads();
                }
                let known = was_behind.get(&led.group).filter(|(index, _)| *index == archived);
                let (_, since) =
                    *behind.entry(led.group).or_insert(known.copied().unwrap_or((archived, Instant::now())));
                since.elapsed() >= pace.help_after
            });
            let begun = led.into_iter().map(|led| {
                let known = turns.remove(&led.group);
                let group = known.unwrap_or_else(|| GroupTurns::new(&target, &cluster, led.group, pace));
                (group, led)
            });
            // Of groups that others lead now nothing is remembered.
            let begun: Vec<_> = begun.collect();
            turns.clear();
            let archive = &self.archive;
            let take = |(mut group, led): (GroupTurns, Led)| async move {
                group.take(archive, &led).await;
                (led.group, group)
            };
            let taken = stream::iter(begun).map(take).buffer_unordered(GROUPS_AT_ONCE).collect::<Vec<_>>();
            *archive.running.lock() = Some((target.clone(), Instant::now()));
            tokio::select! {
                () = stop.cancelled() => return,
                (taken, ()) = join(taken, self.retention.look_up_left(&target, &cluster)) => turns.extend(taken),
            }
            *archive.running.lock() = None;
            due_at = Instant::now() + pause;
            self.measure_archive();
        }
    }

    /// Compares the groups that this node has begun to lead with the archive, and forks it if one has lost entries.
    async fn check(&self, target: &Target, state: &MetaState) -> Result<(), String> {
        let (archive, mut due) = (&self.archive, self.groups());
        due.retain(|led| archive.checked.lock().is_due(led));
        let end = |led: Led| async move {
            let end = history::end_of(&GroupArchive::new(target, &log_of(state), led.group), &led).await;
            (led.group, end)
        };
        *archive.running.lock() = Some((target.clone(), Instant::now()));
        let ends: Vec<_> = stream::iter(due).map(end).buffer_unordered(GROUPS_AT_ONCE).collect().await;
        *archive.running.lock() = None;
        let mut outcome = Ok(());
        for (group, end) in ends {
            match end {
                Ok(End::Unknown) => {}
                Ok(End::Abandoned) => {
                    tracing::error!(
                        group,
                        "the archive has entries that this cluster has lost, and continues in a new folder. \
                         Create a checkpoint: earlier ones replay along the lost history"
                    );
                    let fork =
                        Command::ForkArchive(ForkArchive { from: state.archive_fork, to: random_id() });
                    let forked = self.proposer.propose_meta(fork, Instant::now() + FORK_WITHIN).await;
                    return forked.map(drop).map_err(|error| error.to_string());
                }
                Ok(end) => archive.checked.lock().pass(state, group, end),
                Err(error) => outcome = Err(error.to_string()),
            }
        }
        outcome
    }

    /// Tries until the target opens. The logs are retained meanwhile, as while it does not answer.
    async fn open_target(&self, interval: Duration) -> Target {
        let mut failure = None;
        loop {
            let error = match open(self.config.archive.clone(), Target::create).await {
                Ok(target) => return target,
                Err(error) => error,
            };
            if failure.replace(self.archive.failed(error.to_string())).is_none() {
                tracing::warn!(%error, "cannot open the archive; retaining the log and retrying");
            }
            self.hold_logs();
            self.measure_archive();
            tokio::time::sleep(interval).await;
        }
    }

    /// Takes in how far the archive is, as another node of the cluster knows it.
    pub fn hear_archived(&self, status: &NodeStatus) {
        let (mut checked, other) =
            (self.archive.checked.lock(), status.archive_check.clone().unwrap_or_default());
        if self.archive.is_on && other.fork == checked.under.0 {
            checked.hear(&other);
            self.archive.hear(&status.archived, &self.view.meta_state(), &self.held_groups());
        }
    }

    fn forget_gone_groups(&self) {
        let state = self.view.meta_state();
        let may_be_elsewhere = |group| self.liveness.may_be_elsewhere(&state, group);
        self.archive.forget_gone(&state, &self.held_groups(), may_be_elsewhere);
    }

    /// The groups of the replicas on this node's list.
    fn held_groups(&self) -> HashSet<u64> {
        self.identity.listed().iter().map(|held| held.group).collect()
    }

    /// Tells every replica here which part of its log is no longer needed for the archive.
    fn hold_logs(&self) {
        for replica in self.replicas.shards() {
            // In this order: no cut is among what was applied by then.
            let applied = replica.machine.applied().map_or(0, |position| position.index);
            let was_cut = replica.machine.remembered_above().is_some();
            let archived = self.archive.index(replica.listed.group).unwrap_or(0);
            replica.raft.archived_to(if was_cut { archived } else { applied });
        }
        if let Some(meta) = self.replicas.meta() {
            meta.raft.archived_to(self.archive.index(META_GROUP).unwrap_or(0));
        }
    }

    /// The groups that run on this node.
    fn groups(&self) -> Vec<Led> {
        let shards = self.replicas.shards();
        let shards = shards.iter().map(|replica| Led::shard(replica, &self.view));
        shards.chain(self.replicas.meta().map(|meta| Led::meta(&meta))).collect()
    }

    fn measure_archive(&self) {
        let lag = |led: &Led| led.raft.log().bytes_since(self.archive.index(led.group).unwrap_or(0));
        let lag: u64 = self.groups().iter().filter(|led| led.leads()).map(lag).sum();
        metrics::gauge!(metric::ARCHIVE_LAG_BYTES).set(lag as f64);
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::GroupPlacement;

    use super::*;

    #[test]
    fn a_group_that_is_gone_is_known_until_nobody_has_a_replica() {
        const GONE: u64 = 2;
        const SERVES: u64 = 3;
        let serves = GroupPlacement { group: SERVES, ..GroupPlacement::default() };
        let state = MetaState { groups: vec![serves].into(), next_group: 4, ..MetaState::default() };
        let marks = [META_GROUP, GONE, SERVES].map(|group| ArchivedGroup { group, index: 9 });
        let (archive, held, none) = (Archive::default(), HashSet::from([GONE]), HashSet::new());
        let known = || archive.marks().iter().map(|mark| mark.group).collect::<Vec<_>>();

        archive.hear(&marks, &state, &held);
        archive.forget_gone(&state, &held, |_| false);
        assert_eq!(known(), [META_GROUP, GONE, SERVES], "its replica waits here");
        archive.forget_gone(&state, &none, |group| group == GONE);
        assert_eq!(known(), [META_GROUP, GONE, SERVES], "another node is to hear of it");
        archive.forget_gone(&state, &none, |_| false);
        assert_eq!(known(), [META_GROUP, SERVES]);
        // A node that did not forget it yet tells of it.
        archive.hear(&marks, &state, &none);
        assert_eq!(known(), [META_GROUP, SERVES]);
    }
}
