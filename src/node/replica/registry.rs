//! The replicas that run on this node, and those that cannot.
//!
//! Invariants:
//! - one replica of a group at a time;
//! - a quarantined replica neither votes nor serves: it is listed here with its reason, and has no group. It may stand beside
//!   its successor until that has what it had. A witness is listed with them, but still votes (`witness.rs`).
//!
//! Not here: opening and closing them (`manager.rs`), deciding which there should be (`placement::local`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::{ArcSwap, ArcSwapOption};
use evershard_meta::MetaMachine;
use evershard_meta::splits::ancestors;
use evershard_meta::state::{META_GROUP, begins_empty};
use evershard_proto::v1::{ErrorKind, MetaState};
use evershard_raft::Group;
use evershard_shard::ShardMachine;
use evershard_shard::ingest::{PushRoom, SequenceCheck, StepBuffer, WaitingWriters};
use evershard_shard::read::Reader;
use parking_lot::Mutex;

use super::identity::ListedReplica;
use crate::error::RequestError;

/// A shard's replica on this node.
pub struct ShardReplica {
    /// Which.
    pub listed: ListedReplica,
    /// Its Raft group.
    pub raft: Group,
    /// Its state.
    pub machine: Arc<ShardMachine>,
    /// Its rows, for pulls.
    pub reader: Reader,
    /// The order of its sessions' pushes, when it leads.
    pub sequences: SequenceCheck,
    /// What its pushes wait for, when it leads.
    pub push_room: PushRoom,
    /// What workers contribute to their steps, when it leads.
    pub steps: StepBuffer,
    /// Who waits for its held tables, when it leads.
    pub writers: WaitingWriters,
    /// Bytes of its compaction that the node's metric has.
    pub counted_compaction: AtomicU64,
    /// Its group is no more, as this node knows: it is here until its log is archived.
    pub is_left: AtomicBool,
}

impl ShardReplica {
    /// Refuses what would be taken or answered by a shard that a restore has put another group in the place of.
    ///
    /// # Errors
    /// UNKNOWN_GROUP: the routing table names another group, or will in a moment. UNAVAILABLE during a split.
    pub fn expect_unsealed(&self) -> Result<(), RequestError> {
        if self.is_over() || self.machine.is_paused() { Err(self.sealed()) } else { Ok(()) }
    }

    /// Whether it has all the rows that its group began with. It may still lack later pushes.
    pub fn is_complete(&self) -> bool {
        is_complete(self.listed, &self.machine)
    }

    /// The seal of one that is left may not be applied yet, or was never taken.
    fn is_over(&self) -> bool {
        self.machine.is_sealed() || self.is_left.load(Ordering::Acquire)
    }

    /// Passes a refusal on only if this replica still leads `term`. A deposed leader would refuse based on stale state.
    pub async fn confirm_refusal<T>(
        &self,
        term: u64,
        result: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        if result.is_err() {
            let group = self.listed.group;
            self.raft.lease().await.map_err(|error| RequestError::from_not_serving(group, &error))?;
            if self.raft.leading_term() != Ok(term) {
                return Err(RequestError::not_leader(group, None));
            }
        }
        result
    }

    /// What callers hear of a sealed or frozen group.
    pub fn sealed(&self) -> RequestError {
        if !self.is_over() {
            let what = format!("shard {} is being split", self.listed.shard);
            return RequestError::new(ErrorKind::Unavailable, what).in_group(self.listed.group).retry_soon();
        }
        let (group, shard) = (self.listed.group, self.listed.shard);
        let what = format!("group {group} is sealed: a restore is replacing shard {shard}");
        RequestError::new(ErrorKind::UnknownGroup, what).in_group(group).retry_soon()
    }

    /// Bytes that its compaction has written since this was last asked. A store that was replaced by a snapshot counts anew.
    pub fn take_compacted_bytes(&self) -> u64 {
        let now = self.machine.store().metrics().compacted_bytes;
        let before = self.counted_compaction.swap(now, Ordering::Relaxed);
        if now >= before { now - before } else { now }
    }
}

/// The meta group's replica on this node.
pub struct MetaReplica {
    /// Which.
    pub listed: ListedReplica,
    /// Its Raft group.
    pub raft: Group,
    /// Its state.
    pub machine: Arc<MetaMachine>,
}

/// A replica that was found damaged or lost.
#[derive(Debug, Clone)]
pub struct Quarantined {
    /// Which.
    pub listed: ListedReplica,
    /// What was found.
    pub reason: String,
    /// What it holds is lost or damaged: a successor takes its place. Otherwise it is only stopped, and opened again after a while.
    pub is_lost: bool,
}

/// A replica whose store is corrupt, and that only votes and stores the log.
#[derive(Clone)]
pub struct Witness {
    pub listed: ListedReplica,
    pub raft: Group,
    machine: Arc<ShardMachine>,
    pub(super) reason: String,
    /// When the corruption was found, and the commit index then.
    pub(super) since: Instant,
    pub(super) index: u64,
}

impl Witness {
    /// See [`ShardReplica::is_complete`].
    pub fn is_complete(&self) -> bool {
        is_complete(self.listed, &self.machine)
    }
}

fn is_complete(listed: ListedReplica, machine: &ShardMachine) -> bool {
    begins_empty(listed.group, listed.shard) || machine.lock_state().metadata.is_filled()
}

/// Everything that runs here.
#[derive(Default)]
pub struct Replicas {
    shards: ArcSwap<HashMap<u64, Arc<ShardReplica>>>,
    meta: ArcSwapOption<MetaReplica>,
    /// By replica id.
    quarantined: Mutex<HashMap<u64, Quarantined>>,
    witnesses: Mutex<HashMap<u64, Witness>>,
    pub(super) new_witness: tokio::sync::Notify,
}

impl Replicas {
    /// The replica of a shard's group.
    ///
    /// # Errors
    /// UNKNOWN_GROUP: the group is not on this node, or its replica here is quarantined.
    pub fn shard(&self, group: u64) -> Result<Arc<ShardReplica>, RequestError> {
        if let Some(replica) = self.shards.load().get(&group) {
            return Ok(replica.clone());
        }
        let message = match self.quarantined.lock().values().find(|found| found.listed.group == group) {
            Some(found) => {
                format!("the replica of group {group} on this node is quarantined: {}", found.reason)
            }
            None => format!("group {group} is not on this node"),
        };
        Err(RequestError::new(ErrorKind::UnknownGroup, message).in_group(group).retry_soon())
    }

    /// Every shard replica that runs, by shard.
    #[must_use]
    pub fn shards(&self) -> Vec<Arc<ShardReplica>> {
        let mut all: Vec<_> = self.shards.load().values().cloned().collect();
        all.sort_by_key(|r| r.listed.shard);
        all
    }

    /// The shard replicas that `fits`, in no order.
    pub fn shards_where(&self, fits: impl Fn(&ShardReplica) -> bool) -> Vec<Arc<ShardReplica>> {
        self.shards.load().values().filter(|replica| fits(replica)).cloned().collect()
    }

    /// The latest complete replica on this node of a group that `half` was split from.
    pub fn complete_ancestor(&self, state: &MetaState, half: u64) -> Option<Arc<ShardReplica>> {
        ancestors(state, half).filter_map(|group| self.shard(group).ok()).find(|parent| parent.is_complete())
    }

    /// The meta group's replica, if this node has one.
    #[must_use]
    pub fn meta(&self) -> Option<Arc<MetaReplica>> {
        self.meta.load_full()
    }

    /// Replicas that cannot run.
    #[must_use]
    pub fn quarantined(&self) -> Vec<Quarantined> {
        let mut all: Vec<_> = self.quarantined.lock().values().cloned().collect();
        all.sort_by_key(|q| q.listed.group);
        all
    }

    /// The Raft group of any group here.
    #[must_use]
    pub fn raft(&self, group: u64) -> Option<Group> {
        if group == META_GROUP {
            return self.meta().map(|m| m.raft.clone());
        }
        self.shards.load().get(&group).map(|r| r.raft.clone())
    }

    pub fn add_shard(&self, replica: ShardReplica) {
        let replica = Arc::new(replica);
        self.shards.rcu(|known| {
            let mut changed = HashMap::clone(known);
            changed.insert(replica.listed.group, replica.clone());
            changed
        });
    }

    pub(super) fn set_meta(&self, replica: MetaReplica) {
        self.meta.store(Some(Arc::new(replica)));
    }

    /// Makes a replica with a corrupt store a witness. Returns false for an only voter, which serves the rows that it can read.
    pub(super) fn withdraw(
        &self,
        listed: ListedReplica,
        raft: &Group,
        machine: &Arc<ShardMachine>,
        reason: &str,
    ) -> bool {
        if raft.votes() && raft.members().voters.len() == 1 && !machine.rows().are_given_up() {
            return false;
        }
        raft.set_may_stand(false);
        raft.state_machine().abandon_if_corrupt();
        let (reason, index) = (reason.to_owned(), raft.status().committed.unwrap_or(0));
        let mut quarantined = self.quarantined.lock();
        quarantined.entry(listed.replica).or_insert_with(|| {
            tracing::error!(
                group = listed.group,
                replica = listed.replica,
                reason,
                "replica is corrupt: it serves nothing, and votes until its group can spare it"
            );
            let witness = Witness {
                listed,
                raft: raft.clone(),
                reason: reason.clone(),
                since: Instant::now(),
                index,
                machine: machine.clone(),
            };
            self.witnesses.lock().insert(listed.replica, witness);
            Quarantined { listed, reason, is_lost: false }
        });
        self.take_down(listed);
        self.new_witness.notify_one();
        true
    }

    pub fn witnesses(&self) -> Vec<Witness> {
        self.witnesses.lock().values().cloned().collect()
    }

    pub fn witness(&self, replica: u64) -> Option<Witness> {
        self.witnesses.lock().get(&replica).cloned()
    }

    /// Takes a replica down. What was known already is not said again: true when it was news.
    pub(crate) fn quarantine(&self, found: Quarantined) -> bool {
        let listed = found.listed;
        let is_news = self.quarantined.lock().get(&listed.replica).is_none_or(|known| {
            // A lost replica also halts: it stays lost.
            !known.is_lost && (found.is_lost || known.reason != found.reason)
        });
        if is_news {
            let becomes = if found.is_lost {
                "replica quarantined: it neither votes nor serves, and is replaced from its peers"
            } else {
                "replica stopped: it neither votes nor serves, and is opened again in a few seconds"
            };
            tracing::error!(group = listed.group, replica = listed.replica, reason = %found.reason, "{becomes}");
        }
        self.take_down(listed);
        let mut quarantined = self.quarantined.lock();
        if found.is_lost {
            self.witnesses.lock().remove(&listed.replica);
        }
        // A lost replica also halts: it stays lost.
        if found.is_lost || !quarantined.get(&listed.replica).is_some_and(|known| known.is_lost) {
            quarantined.insert(listed.replica, found);
        }
        is_news
    }

    /// Forgets a replica that ended; another one of its group stays.
    pub fn remove(&self, listed: ListedReplica) {
        self.take_down(listed);
        self.quarantined.lock().remove(&listed.replica);
        self.witnesses.lock().remove(&listed.replica);
    }

    /// From here on nobody finds it as one that runs.
    pub(super) fn take_down(&self, listed: ListedReplica) {
        if self.meta().is_some_and(|meta| meta.listed.replica == listed.replica) {
            self.meta.store(None);
        }
        self.shards.rcu(|known| {
            let mut changed = HashMap::clone(known);
            changed.retain(|_, replica| replica.listed.replica != listed.replica);
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarantine_is_said_once_for_each_change() {
        let listed = ListedReplica {
            group: 1,
            shard: 0,
            replica: 7,
            range_start: 0,
            range_end: u64::MAX,
            started: true,
            making: 1,
            damaged: false,
        };
        let replicas = Replicas::default();
        let found = |is_lost, reason: &str| Quarantined { listed, reason: reason.into(), is_lost };
        assert!(replicas.quarantine(found(false, "a full disk")));
        assert!(!replicas.quarantine(found(false, "a full disk")));
        assert!(replicas.quarantine(found(true, "a hole in the log")));
        assert!(
            !replicas.quarantine(found(true, "a hole in the log")),
            "not yet written down, and tried again"
        );
        assert!(!replicas.quarantine(found(false, "it halted")));
        assert!(replicas.quarantined()[0].is_lost);
    }
}
