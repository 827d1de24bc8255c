//! Changing who is in a group: learners, voters, addresses, and the replacement of a lost replica.
//!
//! A replacement walks: add the new replica as a learner → wait until it has nearly everything → make it a voter and
//! drop the old one, in one change. The group stays available throughout, and a step that fails can be asked for again.
//!
//! Invariants:
//! - a replica becomes a voter only after it has caught up;
//! - every call is idempotent: asking for what is there already succeeds.
//!
//! Not here: deciding who to replace (`src`'s reconciler), making the replica on the other node (its server).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, InitializeError, RaftError};
use openraft::{ChangeMembers, Instant as _, RaftMetrics};

use crate::error::GroupError;
use crate::group::Group;
use crate::membership_codec::Members;
use crate::proposer::leader_of;
use crate::type_config::{Peer, Runtime, TypeConfig};

/// Committed entries that a learner may lack when it is made a voter.
pub(crate) const CAUGHT_UP_LAG: u64 = 64;

impl<RT: Runtime> Group<RT> {
    /// Makes the group: on one replica of a new group, once. All of `members` are voters; this replica is one of them.
    /// Durable here when it returns.
    ///
    /// # Errors
    /// [`GroupError::Initialize`] when the group has a log already, or this replica is not among the members.
    pub async fn initialize(&self, members: BTreeMap<u64, Peer>) -> Result<(), GroupError> {
        let group = self.group();
        match self.inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(error)) => {
                let reason = match &error {
                    InitializeError::NotAllowed(_) => "it has a log already".to_owned(),
                    InitializeError::NotInMembers(_) => "this replica is not among the members".to_owned(),
                    InitializeError::InvalidMembership(error) => error.to_string(),
                };
                Err(GroupError::Initialize { group, reason })
            }
            Err(RaftError::Fatal(fatal)) => Err(self.fatal(&fatal)),
        }
    }

    /// Whether the group was ever made, as far as this replica knows: it has a log or has voted.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        self.inner.log.state().last.is_some() || self.inner.log.vote().is_some()
    }

    /// Who is in the group, as this replica knows it.
    #[must_use]
    pub fn members(&self) -> Members {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        Members::of(metrics.membership_config.membership())
    }

    /// Who is in the group by the last change that is committed: no leader to come goes back behind it. [`Group::members`] are those who
    /// vote and are reached now, and another leader may still undo that: nothing may be deleted for it.
    #[must_use]
    pub fn committed_members(&self) -> Members {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        Members::of(metrics.committed_membership_config.membership())
    }

    /// Whether this replica is a voter, as far as it knows.
    #[must_use]
    pub fn votes(&self) -> bool {
        let metrics = self.inner.raft.server_metrics();
        metrics.borrow_watched().membership_config.voter_ids().any(|voter| voter == self.replica())
    }

    /// Whether this replica has applied the entry that made it a voter, and so everything from before it joined.
    /// [`Group::votes`] is true as soon as that entry is in its log.
    #[must_use]
    pub fn has_applied_promotion(&self) -> bool {
        self.inner.state.has_voter(self.replica())
    }

    /// The index of the entry that set [`Group::members`].
    #[must_use]
    pub fn membership_index(&self) -> u64 {
        let metrics = self.inner.raft.server_metrics();
        metrics.borrow_watched().membership_config.log_id().map_or(0, |at| at.index())
    }

    /// Whether a member has the log up to `index`, as its leader knows.
    #[must_use]
    pub fn has_entry(&self, replica: u64, index: u64) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|replicated| *replicated.get(&replica)?);
        matched.is_some_and(|matched| matched.index() >= index)
    }

    /// Adds a learner; it receives the log (or a snapshot) from now on. Returns when the change is committed.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Membership`] when another change is under way.
    pub async fn add_learner(&self, replica: u64, peer: Peer) -> Result<(), GroupError> {
        if self.members().peer(replica) == Some(&peer) {
            return Ok(());
        }
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(replica, peer)]))).await
    }

    /// Corrects where a member is reached.
    ///
    /// # Errors
    /// As [`Group::add_learner`].
    pub async fn set_address(&self, replica: u64, peer: Peer) -> Result<(), GroupError> {
        match self.members().peer(replica) {
            None => Err(GroupError::Membership { reason: format!("replica {replica} is not a member") }),
            Some(known) if *known == peer => Ok(()),
            Some(_) => self.change(ChangeMembers::SetNodes(BTreeMap::from([(replica, peer)]))).await,
        }
    }

    /// Makes exactly these replicas the voters; they are members already. Former voters leave the group.
    ///
    /// # Errors
    /// As [`Group::add_learner`].
    pub async fn change_membership(&self, voters: BTreeSet<u64>) -> Result<(), GroupError> {
        let members = self.members();
        if !members.joint && members.voters.keys().copied().eq(voters.iter().copied()) {
            return Ok(());
        }
        self.change(ChangeMembers::ReplaceAllVoters(voters)).await
    }

    /// Takes a learner out of the group.
    ///
    /// # Errors
    /// As [`Group::add_learner`].
    pub async fn remove_learner(&self, replica: u64) -> Result<(), GroupError> {
        let members = self.members();
        if members.voters.contains_key(&replica) {
            return Err(GroupError::Membership { reason: format!("replica {replica} votes") });
        }
        if !members.learners.contains_key(&replica) {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([replica]))).await
    }

    /// How many entries a member lacks, as its leader knows; `None` when it does not.
    #[must_use]
    pub fn lag(&self, replica: u64) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = (*metrics.replication.as_ref()?.get(&replica)?)?;
        Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched.index()))
    }

    /// Whether a member has nearly everything that is committed, as its leader knows: then it may vote. What is on its way to all
    /// members does not count: while many clients push, that is always more than a few entries.
    #[must_use]
    pub fn has_caught_up(&self, replica: u64) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.cluster_committed.as_ref().map_or(0, |committed| committed.index());
        let matched = metrics.replication.as_ref().and_then(|replicated| *replicated.get(&replica)?);
        matched.is_some_and(|matched| matched.index() + CAUGHT_UP_LAG >= committed)
    }

    /// Whether a majority of these replicas answers a heartbeat that is sent now. The leader counts without one.
    pub async fn has_live_majority(&self, replicas: &BTreeSet<u64>) -> bool {
        let asked_at = RT::Instant::now();
        let has_majority = |metrics: &RaftMetrics<TypeConfig<RT>>| {
            let answered_at = |replica| *metrics.heartbeat.as_ref()?.get(replica)?;
            let is_live = |replica| {
                replica == &self.replica() || answered_at(replica).is_some_and(|at| *at >= asked_at)
            };
            replicas.iter().filter(|replica| is_live(replica)).count() > replicas.len() / 2
        };
        let wait = self.inner.raft.wait(Some(self.inner.options.timing.append_timeout));
        self.inner.raft.trigger().heartbeat().await.is_ok()
            && wait.metrics(has_majority, "a majority's heartbeats").await.is_ok()
    }

    /// Waits until a member has caught up.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`] when leadership is lost meanwhile, [`GroupError::Timeout`].
    pub async fn wait_caught_up(&self, replica: u64, within: Duration) -> Result<(), GroupError> {
        let deadline = RT::Instant::now() + within;
        loop {
            if self.inner.leader.term_led_now().is_none() {
                return Err(GroupError::NotLeader { leader: self.leadership().leader });
            }
            if self.has_caught_up(replica) {
                return Ok(());
            }
            if RT::Instant::now() >= deadline {
                return Err(GroupError::Timeout { what: "the replica to catch up", after: within });
            }
            RT::sleep(self.inner.options.timing.heartbeat).await;
        }
    }

    /// Replaces voter `old` (or adds a voter, when `None`) by `new`, which the other node holds already; see the module.
    ///
    /// # Errors
    /// Those of the steps. Asking again goes on where it stopped.
    pub async fn replace(
        &self,
        old: Option<u64>,
        new: u64,
        peer: Peer,
        within: Duration,
    ) -> Result<(), GroupError> {
        let members = self.members();
        if !members.voters.contains_key(&new) {
            self.add_learner(new, peer).await?;
            self.wait_caught_up(new, within).await?;
        }
        let mut voters: BTreeSet<u64> = self.members().voters.keys().copied().collect();
        voters.insert(new);
        if let Some(old) = old {
            voters.remove(&old);
        }
        self.change_membership(voters).await
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<(), GroupError> {
        // openraft refuses a change until the leader has committed an entry of its own term. After the wait, it says so itself.
        let wait = self.inner.raft.wait(Some(self.inner.options.timing.append_timeout));
        let is_settled = |metrics: &RaftMetrics<TypeConfig<RT>>| {
            let committed_term = metrics.cluster_committed.map(|at| at.committed_leader_id().term);
            !metrics.state.is_leader() || committed_term == Some(metrics.current_term)
        };
        let _ = wait.metrics(is_settled, "the leader's first commit").await;
        // openraft refuses writes without a lease, which a sleeping group lacks.
        if self.inner.leader.needs_renewal() {
            self.inner.leader.renew().await;
        }
        match self.inner.raft.change_membership(change, false).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(error)) => Err(change_error(error)),
            Err(RaftError::Fatal(fatal)) => Err(self.fatal(&fatal)),
        }
    }

    fn fatal(&self, fatal: &Fatal<TypeConfig<RT>>) -> GroupError {
        tracing::debug!(group = self.group(), replica = self.replica(), %fatal, "the Raft group is stopped");
        self.gone()
    }
}

fn change_error<RT: Runtime>(error: ClientWriteError<TypeConfig<RT>>) -> GroupError {
    match error {
        ClientWriteError::ForwardToLeader(forward) | ClientWriteError::LogEntryDiscarded(forward) => {
            GroupError::NotLeader { leader: leader_of(&forward) }
        }
        ClientWriteError::ChangeMembershipError(error) => {
            GroupError::Membership { reason: error.to_string() }
        }
        ClientWriteError::PreconditionFailed(error) => GroupError::Membership { reason: error.to_string() },
    }
}
