//! Making, opening and destroying the replicas of a node.
//!
//! Invariants:
//! - a replica is made in this order: its log, its store, its line in the identity; then it may start;
//! - it is `started` in the identity before it takes part; a started replica whose log or store is gone or damaged is
//!   quarantined, never started empty;
//! - a lost replica is destroyed only when its successor votes in its place (then the placement does not name it any more):
//!   until then its data may be all that is left. An error that passes (no descriptors, a full disk) loses nothing.
//!
//! Not here: what becomes of those that are lost or halt (`quarantine`), what a crash leaves of those on no list (`leftovers`).

use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::MetaMachine;
use evershard_meta::state::{META_GROUP, is_gone};
use evershard_model::KeyRange;
use evershard_raft::Group;
use evershard_shard::ingest::{PushRoom, SequenceCheck, StepBuffer, WaitingWriters};
use evershard_shard::{ShardMachine, ShardOptions};
use evershard_storage::log::GroupKey;
use evershard_storage::rocks::{ReplicaIdentity, ReplicaStore};
use evershard_telemetry::Stopwatch;
use futures_util::StreamExt;
use parking_lot::Mutex;

use super::error::{NodeError, blocking};
use super::identity::ListedReplica;
use super::identity_store::{GIVEN_UP, IdentityStore};
use super::meta_view::MetaView;
use super::open_checks::{expect_known_version, expect_no_gap};
use super::orphans::forget_later;
use super::raft_host::RaftHost;
use super::registry::{MetaReplica, Quarantined, Replicas, ShardReplica};
use super::retries::Retries;
use super::storage::Storage;

/// For the log of a new replica to be on the disk.
const LOG_MADE_WITHIN: Duration = Duration::from_secs(10);

/// An empty marker file in a replica's directory.
const ROLLED_BACK_FILE: &str = "rolled-back";

/// A replica that is flushed and whose group is not open: dropping this ends that.
struct Unopened<'a> {
    storage: &'a Storage,
    listed: ListedReplica,
}

impl Drop for Unopened<'_> {
    fn drop(&mut self) {
        self.storage.flusher.forget(self.listed.group, self.listed.replica);
    }
}

/// Creates, opens and deletes replicas.
#[derive(new)]
pub struct ReplicaManager {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    raft_host: Arc<RaftHost>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    #[new(default)]
    pub retries: Retries,
    /// Logs that this process made itself.
    #[new(default)]
    made_logs: Mutex<HashSet<GroupKey>>,
    /// One replica is made, opened or destroyed at a time.
    #[new(default)]
    changing: tokio::sync::Mutex<()>,
}

impl ReplicaManager {
    /// Makes an empty replica on disk, without starting it. Fine when it is there already. A lost replica of the same group
    /// stays beside it.
    ///
    /// # Errors
    /// [`NodeError::AlreadyHeld`] when the group is here under another id that is not lost.
    pub async fn create_replica(self: &Arc<Self>, new: ListedReplica) -> Result<(), NodeError> {
        let _one_at_a_time = self.changing.lock().await;
        let of_group: Vec<ListedReplica> =
            self.identity.listed().into_iter().filter(|r| r.group == new.group).collect();
        if of_group.iter().any(|r| r.replica == new.replica) {
            return Ok(());
        }
        if let Some(held) = of_group.iter().find(|r| !r.damaged) {
            return Err(NodeError::AlreadyHeld {
                node: self.config.node_id,
                group: new.group,
                held: held.replica,
                asked: new.replica,
            });
        }
        let this = self.clone();
        blocking("making a replica", move || {
            let directory = this.identity.directory_of(new);
            // What an earlier attempt left before it was listed.
            remove_folder(&directory)?;
            let log = this.storage.log.group(new.group, new.replica)?;
            this.made_logs.lock().insert(GroupKey { group: new.group, replica: new.replica });
            if new.group == META_GROUP {
                MetaMachine::open(&directory)?;
            } else {
                ReplicaStore::create(&directory, &this.store_identity(new), &this.storage.rocks)?;
            }
            // Once it is started, a crash that leaves no log of it would make it a lost one.
            match log.wait_created(LOG_MADE_WITHIN) {
                Ok(true) => {}
                Ok(false) => return Err(NodeError::Unfinished { what: "making the log of a replica" }),
                Err(source) => return Err(NodeError::Io { path: directory, source }),
            }
            this.identity.change_identity(|identity| identity.with(ListedReplica { started: false, ..new }))
        })
        .await
    }

    /// Starts a replica that is on the list: quarantines it when it is lost or damaged. Fine when it runs already.
    ///
    /// # Errors
    /// [`NodeError`] when it cannot be opened now and may be later (no descriptors, no space), or never by this build
    /// ([`NodeError::is_other_version`]); damage is not an error here but a quarantine.
    pub async fn start_replica(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        let _one_at_a_time = self.changing.lock().await;
        self.start_locked(listed).await
    }

    /// Starts replicas of distinct groups concurrently, so that their replays use all apply threads. The caller holds
    /// `changing`.
    async fn start_replicas(
        self: &Arc<Self>,
        listed: Vec<ListedReplica>,
    ) -> Vec<(ListedReplica, Result<(), NodeError>)> {
        let starts = futures_util::stream::iter(listed)
            .map(|listed| async move { (listed, self.start_locked(listed).await) });
        starts.buffer_unordered(2 * self.config.apply_threads).collect().await
    }

    async fn start_locked(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        // As it is now: it may have been lost, or deleted, while this waited.
        let Some(listed) = self.identity.listed().into_iter().find(|known| known.replica == listed.replica)
        else {
            return Ok(());
        };
        if self.replicas.raft(listed.group).is_some() || self.replicas.witness(listed.replica).is_some() {
            return Ok(());
        }
        let key = GroupKey { group: listed.group, replica: listed.replica };
        // Opened again after it halted, or could not be opened at first: this process made its log.
        let has_log = self.storage.found_logs.contains(&key) || self.made_logs.lock().contains(&key);
        let lost = match self.storage.lost_logs.get(&key) {
            _ if self.identity.is_given_up(listed.replica) => Some(GIVEN_UP.to_owned()),
            _ if listed.damaged => Some("it was found damaged before".to_string()),
            Some(reason) => Some(format!("its log is damaged: {reason}")),
            None if listed.started && !has_log => Some("its log is gone".to_string()),
            None => None,
        };
        if let Some(reason) = lost {
            return self.lose(listed, reason).await;
        }
        if !listed.started {
            let this = self.clone();
            blocking("starting a replica", move || {
                this.identity
                    .change_identity(|identity| identity.with(ListedReplica { started: true, ..listed }))
            })
            .await?;
        }
        let listed = ListedReplica { started: true, ..listed };
        let opened = if listed.group == META_GROUP {
            self.open_meta(listed).await
        } else {
            self.open_shard(listed).await
        };
        match opened {
            Ok(()) => Ok(()),
            Err(error) if error.is_damage() => self.lose(listed, error.to_string()).await,
            Err(error) => {
                // At once, and known as one that was tried: an unsafe recovery does not wait for it.
                self.retries.postpone(listed.replica, Duration::ZERO);
                Err(error)
            }
        }
    }

    async fn open_meta(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        let this = self.clone();
        let mut steps = Stopwatch::start();
        let (machine, log) = blocking("opening the meta group", move || {
            let directory = this.identity.directory_of(listed);
            let machine = MetaMachine::open(&directory)?;
            expect_known_version(&directory, machine.state().cluster_version)?;
            let log = this.storage.log.group(listed.group, listed.replica)?;
            expect_no_gap(listed, &directory, machine.flushed_index(), &log)?;
            Ok((Arc::new(machine), log))
        })
        .await?;
        steps.ended("reading the meta group's state");
        let raft =
            self.raft_host.registry()?.open(listed.group, listed.replica, machine.clone(), log).await?;
        steps.ended("replaying the meta group's log");
        self.replicas.set_meta(MetaReplica { listed, raft, machine });
        Ok(())
    }

    async fn open_shard(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        let this = self.clone();
        // A replica that is still opening is checked below, and one that is being deleted only misses its files.
        let running = move |replicas: &Replicas| {
            replicas.shard(listed.group).ok().filter(|it| it.listed.replica == listed.replica)
        };
        let replicas = self.replicas.clone();
        let on_damage = Arc::new(move |reason: String| {
            running(&replicas).map(|it| replicas.withdraw(listed, &it.raft, &it.machine, &reason));
        });
        let (replicas, has_failed) = (self.replicas.clone(), Arc::new(AtomicBool::new(false)));
        let failed = has_failed.clone();
        // An only voter is still running, and flushes again once it is reopened.
        let on_failed = Arc::new(move |reason: String| {
            failed.store(true, Ordering::SeqCst);
            running(&replicas).map(|_| replicas.quarantine(Quarantined { listed, reason, is_lost: false }));
        });
        let mut steps = Stopwatch::start();
        let (machine, log) = blocking("opening a shard", move || {
            let options = ShardOptions {
                range: KeyRange { start: listed.range_start, end: listed.range_end },
                scrub_waker: Some(this.storage.scrubber.waker()),
                budget: this.storage.budget.clone(),
                prefetches: this.storage.prefetcher.prefetches(),
                on_damage: Some(on_damage),
            };
            let directory = this.identity.directory_of(listed);
            let (store, _) =
                ReplicaStore::open(&directory, &this.store_identity(listed), &this.storage.rocks)?;
            let machine = ShardMachine::open(options, store)?;
            let log = this.storage.log.group(listed.group, listed.replica)?;
            expect_no_gap(listed, &directory, machine.flushed_index(), &log)?;
            fail::fail_point!("replica_start::before_replay");
            let is_wanted = || !this.storage.flusher.is_stopping();
            match evershard_shard::preload(&machine, log.bytes_since(machine.flushed_index()), &is_wanted) {
                Err(error) if error.is_damage() => machine.rows().damage.report(&error),
                loaded => loaded?,
            }
            Ok((Arc::new(machine), log))
        })
        .await?;
        steps.ended(format_args!("opening the store of shard {}", listed.shard));
        // Before its group opens: replay may bring more rows to memory than there is room for, and then it waits until they are
        // flushed and leave.
        let opened: Arc<OnceLock<Group>> = Arc::default();
        let purge = opened.clone();
        let on_flushed = move || {
            if let Some(raft) = purge.get() {
                raft.flushed();
            }
        };
        self.storage.flusher.add(machine.clone(), log.clone(), Arc::new(on_flushed), on_failed);
        self.storage.sweeper.add(&machine);
        // Also when nobody waits for the end of this any more.
        let unopened = Unopened { storage: &self.storage, listed };
        let registry = self.raft_host.registry()?;
        let damage = &machine.rows().damage;
        let damaged =
            |reason: &str| NodeError::Damaged { replica: listed.replica, reason: reason.to_owned() };
        let raft = registry.open(listed.group, listed.replica, machine.clone(), log).await;
        let raft = raft.map_err(|error| damage.reason().map_or_else(|| error.into(), damaged))?;
        steps.ended(format_args!("replaying the log of shard {}", listed.shard));
        fail::fail_point!("replica_start::before_it_counts");
        raft.allow_sleep();
        if let Some(reason) = damage.reason() {
            if self.replicas.withdraw(listed, &raft, &machine, reason) {
                return Ok(());
            }
            if has_failed.load(Ordering::SeqCst) {
                registry.close(listed.group).await?;
                return Err(damaged(reason));
            }
        }
        std::mem::forget(unopened);
        // Until the positions of the other voters are known.
        raft.hold_log(super::held_log::is_enabled(&self.config).then_some(0));
        opened.get_or_init(|| raft.clone());
        // What was flushed meanwhile.
        raft.flushed();
        self.storage.scrubber.add(&machine);
        let reader = machine.reader();
        self.replicas.add_shard(ShardReplica {
            listed,
            raft,
            machine,
            reader,
            sequences: SequenceCheck::default(),
            push_room: PushRoom::new(self.config.group_in_flight_bytes),
            steps: StepBuffer::default(),
            writers: WaitingWriters::default(),
            counted_compaction: AtomicU64::default(),
            is_left: AtomicBool::new(is_gone(&self.view.meta_state(), listed.group)),
        });
        Ok(())
    }

    /// Ends a replica that was replaced, and deletes its data.
    ///
    /// # Errors
    /// What the disk said.
    pub async fn destroy_replica(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        let _one_at_a_time = self.changing.lock().await;
        self.destroy(listed).await
    }

    async fn destroy(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        tracing::info!(group = listed.group, replica = listed.replica, "a replaced replica is deleted");
        self.storage.flusher.remove(listed.group, listed.replica).await;
        self.replicas.remove(listed);
        let registry = self.raft_host.registry()?;
        if registry.group(listed.group).is_some_and(|g| g.replica() == listed.replica) {
            registry.close(listed.group).await?;
        }
        let this = self.clone();
        blocking("deleting a replica", move || {
            let directory = this.identity.directory_of(listed);
            let take_off_list = || this.identity.change_identity(|identity| identity.without(listed.replica));
            // Off the list first: what is left after a crash is nobody's, and goes at the next start (`leftovers`).
            if let Err(error) = take_off_list() {
                // A full disk has no place for the list either, and this may be what fills it. A crash leaves a replica without data then, which is
                // lost, and goes all the same.
                tracing::warn!(
                    %error,
                    "cannot update the identity file; deleting the replaced replica's data first to free \
                     space"
                );
                remove_folder(&directory)?;
                take_off_list()?;
            }
            let key = GroupKey { group: listed.group, replica: listed.replica };
            // A full disk has no place for that, and may have some once the directory is gone.
            forget_later(&this.storage.log, key);
            registry.forget_snapshots(listed.group, listed.replica);
            remove_folder(&directory)
        })
        .await
    }

    fn store_identity(&self, listed: ListedReplica) -> ReplicaIdentity {
        ReplicaIdentity {
            cluster: self.identity.cluster_id(),
            node: self.config.node_id,
            group: listed.group,
            shard: listed.shard,
            replica: listed.replica,
        }
    }

    /// As [`Self::lose`], for a replica that may be starting just now.
    pub async fn lose_for(self: &Arc<Self>, listed: ListedReplica, reason: String) -> Result<(), NodeError> {
        let _one_at_a_time = self.changing.lock().await;
        if self.identity.listed().iter().all(|known| known.replica != listed.replica) {
            // Deleted while this waited: nobody would take it off the quarantined ones again.
            return Ok(());
        }
        self.lose(listed, reason).await
    }

    /// Quarantines a replica whose data is lost or damaged, durably: it never starts again.
    pub(super) async fn lose(
        self: &Arc<Self>,
        listed: ListedReplica,
        reason: String,
    ) -> Result<(), NodeError> {
        let listed = ListedReplica { damaged: true, ..listed };
        self.replicas.quarantine(Quarantined { listed, reason, is_lost: true });
        let this = self.clone();
        blocking("quarantining a replica", move || {
            this.identity.change_identity(|identity| {
                let known = identity.replicas.iter().find(|r| r.replica == listed.replica);
                known.map_or_else(
                    || identity.clone(),
                    |known| identity.with(ListedReplica { damaged: true, ..*known }),
                )
            })
        })
        .await
    }

    /// Quarantines a replica that lacks entries which it had acknowledged. Its data is consistent, so an unsafe recovery can use it.
    pub async fn lose_rolled_back(
        self: &Arc<Self>,
        listed: ListedReplica,
        reason: String,
    ) -> Result<(), NodeError> {
        if listed.group != META_GROUP
            && let Err(error) =
                tokio::fs::write(self.identity.directory_of(listed).join(ROLLED_BACK_FILE), "").await
        {
            tracing::warn!(replica = listed.replica, %error, "cannot mark a replica as rolled back");
        }
        self.lose_for(listed, reason).await
    }

    /// Whether [`Self::revive`] can use this replica.
    pub async fn is_rolled_back(&self, listed: ListedReplica) -> bool {
        listed.damaged
            && !self.identity.is_given_up(listed.replica)
            && tokio::fs::try_exists(self.identity.directory_of(listed).join(ROLLED_BACK_FILE))
                .await
                .unwrap_or(false)
    }

    /// Lets a rolled-back replica start again. All other replicas of its group must have been fenced.
    pub async fn revive(self: &Arc<Self>, listed: ListedReplica) -> Result<(), NodeError> {
        let _one_at_a_time = self.changing.lock().await;
        let (this, revived) = (self.clone(), ListedReplica { damaged: false, ..listed });
        self.replicas.remove(listed);
        blocking("reviving a replica", move || {
            this.identity.change_identity(|identity| identity.with(revived))?;
            let _ = std::fs::remove_file(this.identity.directory_of(listed).join(ROLLED_BACK_FILE));
            Ok(())
        })
        .await
    }

    /// Keeps replicas from being made, opened or destroyed.
    pub async fn lock_changes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// Starts the replicas that took part before: they need nobody's leave. One that cannot be opened now is tried again by the
    /// agent, and does not keep the others down. `before_replay` runs between the meta group and the shards.
    ///
    /// # Errors
    /// That one is of a version that this build does not know. It is whole, so it gets no successor, and the node would be without it for ever.
    pub async fn start_listed(self: &Arc<Self>, before_replay: impl FnOnce()) -> Result<(), NodeError> {
        let started: Vec<_> = self.identity.listed().into_iter().filter(|r| r.started).collect();
        let (mut outcomes, mut shards) = (Vec::new(), Vec::new());
        let _one_at_a_time = self.changing.lock().await;
        // Shards read the meta group's state when they open.
        for listed in started.iter().filter(|listed| listed.group == META_GROUP) {
            match self.start_locked(*listed).await {
                Err(error) if error.is_other_version() => return Err(error),
                outcome => outcomes.push((*listed, outcome)),
            }
        }
        before_replay();
        for listed in started.iter().filter(|listed| listed.group != META_GROUP) {
            // A replica must not race with its successor.
            if started.iter().filter(|r| r.group == listed.group).count() > 1 {
                outcomes.push((*listed, self.start_locked(*listed).await));
            } else {
                shards.push(*listed);
            }
        }
        outcomes.extend(self.storage.undisturbed(self.start_replicas(shards)).await);
        for (listed, outcome) in outcomes {
            match outcome {
                Ok(()) => {}
                Err(error) if error.is_other_version() => return Err(error),
                Err(error) => {
                    tracing::error!(
                        group = listed.group, replica = listed.replica, %error,
                        "cannot start a replica; retrying"
                    );
                }
            }
        }
        Ok(())
    }
}

/// Fine when there is none.
fn remove_folder(path: &Path) -> Result<(), NodeError> {
    match std::fs::remove_dir_all(path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(NodeError::Io { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory is in the way of the list, as if the disk had no byte left.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replaced_replica_goes_also_when_its_list_cannot_be_written() {
        let home = tempfile::tempdir().expect("a folder");
        let data = home.path().join("data");
        let config =
            ServerConfig { data: data.clone(), log_segment_bytes: 1 << 20, ..ServerConfig::default() };
        let (storage, replicas) =
            (Arc::new(Storage::open(&config).expect("opened").0), Arc::<Replicas>::default());
        let config = Arc::new(config);
        let incarnations = Arc::new(crate::incarnation::Incarnations::begin(&config).expect("stored"));
        let host = Arc::new(RaftHost::new(config.clone(), storage.clone(), Default::default(), incarnations));
        let identity = Arc::new(IdentityStore::new(config.clone(), Default::default(), host.clone()));
        let view = Arc::new(MetaView::new(config.clone(), replicas.clone(), host.clone()));
        let node = Arc::new(ReplicaManager::new(config, storage, replicas, host, identity.clone(), view));
        identity.adopt("c").expect("a cluster");
        let listed = ListedReplica {
            group: 1,
            shard: 0,
            replica: 11,
            range_start: 0,
            range_end: u64::MAX,
            started: false,
            making: 1,
            damaged: false,
        };
        node.create_replica(listed).await.expect("made");
        let directory = identity.directory_of(listed);
        assert!(directory.exists());
        let in_the_way = data.join("identity.tmp");
        std::fs::create_dir(&in_the_way).expect("made");
        assert!(node.destroy_replica(listed).await.is_err(), "it is on the list still");
        assert!(!directory.exists());
        assert_eq!(identity.listed(), [listed]);
        std::fs::remove_dir(&in_the_way).expect("removed");
        node.destroy_replica(listed).await.expect("deleted");
        assert!(identity.listed().is_empty());
    }
}
