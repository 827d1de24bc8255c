//! One replica of one group: the handle that the rest of the server holds.
//!
//! A command walks: [`Group::propose`] (bounded by bytes in flight) → the proposer task (`proposer`), in call order → openraft → log
//! and followers → commit → `applier` → the [`Answer`].
//!
//! Invariants:
//! - commands proposed one after the other by one caller enter the log in that order;
//! - what is in flight is bounded; what does not fit is refused at once, never queued;
//! - a replica that halted says why, and takes no other group with it.
//!
//! Not here: membership changes (`membership`), opening and closing (`bootstrap`, `group_registry`), purging the log
//! (`purge`), what it shows of itself (`status`), the times of commands (`leader_clock`), meaning of commands and answers.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evershard_storage::log::{GroupLog, PayloadFacts};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Raft, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::activity::Activity;
use crate::applier::{Applier, ApplierState};
use crate::budget::Budget;
use crate::endpoint::Endpoint;
use crate::error::{GroupError, NotServing, ProposeError};
use crate::executor::{self, ApplyExecutor};
use crate::leader_clock::Lags;
use crate::leadership::{LeaderWatch, Leadership};
use crate::membership::CAUGHT_UP_LAG;
use crate::options::RaftOptions;
pub use crate::proposer::Answer;
use crate::proposer::{Proposal, stopped};
use crate::purge::Hold;
use crate::snapshot::builder::LinkSource;
use crate::snapshot::rebuilds::Rebuilds;
use crate::state_machine::StateMachine;
use crate::transport::Router;
use crate::transport::acknowledged::Acknowledged;
use crate::type_config::{Peer, Runtime, Tokio, TypeConfig};

pub(crate) type RaftOf<RT> = Raft<TypeConfig<RT>, Applier<RT>>;

/// A cheap handle of a replica; see the module.
pub struct Group<RT: Runtime = Tokio> {
    pub(crate) inner: Arc<GroupInner<RT>>,
}

impl<RT: Runtime> Clone for Group<RT> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

pub(crate) struct GroupInner<RT: Runtime> {
    pub(crate) group: u64,
    pub(crate) replica: u64,
    pub(crate) raft: RaftOf<RT>,
    pub(crate) log: GroupLog,
    pub(crate) state_machine: Arc<dyn StateMachine>,
    pub(crate) state: Arc<ApplierState>,
    pub(crate) endpoint: Arc<Endpoint<RT>>,
    pub(crate) links: LinkSource,
    pub(crate) rebuilds: Arc<Rebuilds<RT>>,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) activity: Arc<Activity>,
    pub(crate) router: Arc<Router<RT>>,
    pub(crate) leader: Arc<LeaderWatch<RT>>,
    pub(crate) options: RaftOptions,
    pub(crate) executor: Arc<dyn ApplyExecutor>,
    pub(crate) flushed: Notify,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: Mutex<Vec<RT::JoinHandle<()>>>,
    /// Held by whoever waits for them, so that a second one waits as long.
    pub(crate) ending: tokio::sync::Mutex<()>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) proposals: mpsc::Sender<Proposal<RT>>,
    /// The last entry that is archived, as this replica was told.
    pub(crate) archived: AtomicU64,
    pub(crate) hold: Hold,
    pub(crate) lags: Arc<Lags>,
}

impl<RT: Runtime> GroupInner<RT> {
    /// The rebuilds, with current figures. The caller must not hold openraft's metrics.
    pub(crate) fn rebuilds_now(&self) -> &Rebuilds<RT> {
        if !self.rebuilds.is_empty() {
            let (replication, committed) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.replication.clone(), metrics.cluster_committed.as_ref().map_or(0, |id| id.index()))
            };
            let matched = |replica| {
                let matched = replication.as_ref()?.get(&replica)?.map_or(0, |id| id.index());
                (matched + CAUGHT_UP_LAG < committed).then_some(matched)
            };
            self.rebuilds.refresh(matched, |index| self.log.bytes_since(index));
        }
        &self.rebuilds
    }

    /// Continues the rebuilds that another leader began. The caller must not hold openraft's metrics.
    pub(crate) fn adopt_rebuilds(&self) {
        let learners: Vec<_> = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership();
            let progress = |replica| {
                let matched = metrics.replication.as_ref()?.get(&replica)?.as_ref()?.index();
                Some((replica, members.get_node(&replica)?.node, matched))
            };
            members.non_write_voter_ids().filter_map(progress).collect()
        };
        self.rebuilds.adopt(&learners, |index| self.log.bytes_since(index));
    }

    /// Whether commands arrive too fast for a rebuild, or for a copy that the state machine makes.
    pub(crate) fn is_copy_outrun(&self) -> bool {
        self.state_machine.is_copy_outrun() || self.rebuilds_now().is_outrun()
    }
}

impl<RT: Runtime> Group<RT> {
    /// The group's id.
    #[must_use]
    pub fn group(&self) -> u64 {
        self.inner.group
    }

    /// This replica's id.
    #[must_use]
    pub fn replica(&self) -> u64 {
        self.inner.replica
    }

    /// Proposes a command, stamped with the leader's clock. Commands proposed one after the other enter the log in that
    /// order. The answer comes when it was applied here.
    ///
    /// # Errors
    /// At once: [`ProposeError::Exhausted`], [`ProposeError::TooLarge`], [`ProposeError::Stopped`],
    /// [`ProposeError::Halted`]. The others come with the answer.
    pub fn propose(&self, command: Bytes) -> Result<Answer<RT>, ProposeError> {
        self.submit(command, PayloadFacts::default(), None)
    }

    /// The same for a command that fills its own buffer, which the log then shares. Its CRC-32 protects it up to apply on
    /// every replica.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub fn propose_owned(&self, command: Bytes, crc: u32) -> Result<Answer<RT>, ProposeError> {
        let facts = PayloadFacts { crc: Some(crc), pinned_bytes: Some(command.len()) };
        self.submit(command, facts, None)
    }

    /// The same for one of many concurrent senders, with a CRC-32 that the caller has verified. That checksum protects the
    /// command up to apply on every replica. It may wait briefly to share a round with those of others.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub fn propose_from(&self, sender: u64, command: Bytes, crc: u32) -> Result<Answer<RT>, ProposeError> {
        self.submit(command, PayloadFacts { crc: Some(crc), pinned_bytes: None }, Some(sender))
    }

    fn submit(
        &self,
        payload: Bytes,
        facts: PayloadFacts,
        sender: Option<u64>,
    ) -> Result<Answer<RT>, ProposeError> {
        let inner = &*self.inner;
        let limit = inner.options.limits.command_bytes;
        if payload.len() > limit {
            return Err(ProposeError::TooLarge { bytes: payload.len(), limit });
        }
        if inner.stop.is_cancelled() || inner.state.is_halted() {
            return Err(stopped(&inner.state));
        }
        inner.router.liveness().rouse();
        let exhausted = || ProposeError::Exhausted { in_flight_bytes: inner.budget.bytes() };
        let held = inner.budget.take(payload.len() as u64).ok_or_else(exhausted)?;
        let (proposal, answer) = Proposal::pair(payload, facts, sender, held, &inner.state);
        match inner.proposals.try_send(proposal) {
            Ok(()) => Ok(answer),
            Err(mpsc::error::TrySendError::Full(_)) => Err(exhausted()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(stopped(&inner.state)),
        }
    }

    /// Whether this replica may answer a leader-consistent read now. Cheap: call it for every pull.
    ///
    /// # Errors
    /// [`NotServing`] with the leader, when it is another and known.
    pub fn serving_lease(&self) -> Result<(), NotServing> {
        self.inner.leader.check()
    }

    /// Lets the group stop its heartbeats while it is idle. Its lease then lapses, so readers must use [`Group::lease`].
    pub fn allow_sleep(&self) {
        self.inner.activity.signal(|a| &a.may_sleep, true);
    }

    /// Like [`Group::serving_lease`], but renews a lapsed lease first. If a round trip takes longer than the lease, it
    /// succeeds once a quorum has confirmed this leader since the call.
    ///
    /// # Errors
    /// [`NotServing`], after at most one lease interval.
    pub async fn lease(&self) -> Result<(), NotServing> {
        self.inner.leader.lease().await
    }

    /// Starts to renew the lease, if this replica leads.
    pub fn request_lease(&self) {
        self.inner.activity.signal(|a| &a.wants_lease, true);
    }

    /// The term in which this replica accepts proposals. Without a lease, its state may be stale.
    ///
    /// # Errors
    /// [`NotServing`] unless it leads, is ready, and has a lease or can expect to get one.
    pub fn leading_term(&self) -> Result<u64, NotServing> {
        self.inner.leader.leading().map(|(term, _)| term)
    }

    /// A linearizable read point: asks a quorum, waits until it is applied here, and answers with its index. Reads of
    /// the state machine after this see everything acknowledged before the call.
    ///
    /// # Errors
    /// [`NotServing`] when this replica does not lead or reaches no quorum.
    pub async fn read_index(&self) -> Result<u64, NotServing> {
        let leader = &self.inner.leader;
        let asked = self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        match leader.while_leading(leader.term_led_now().unwrap_or_default(), asked).await {
            Some(Ok(read)) => Ok(read.index()),
            Some(Err(error)) => Err(self.unconfirmed(&error)),
            None => Err(self.unconfirmed(&"this replica does not lead")),
        }
    }

    /// The index of a linearizable read point, confirmed by a quorum after this was called, without waiting until it is
    /// applied. Whoever has applied it, here or on another node, has everything that was acknowledged before the call.
    ///
    /// # Errors
    /// [`NotServing`] when this replica does not lead or reaches no quorum.
    pub async fn read_point(&self) -> Result<u64, NotServing> {
        let point = self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        point.map(|point| point.read_log_id().index()).map_err(|error| self.unconfirmed(&error))
    }

    /// Why openraft gave no read point.
    fn unconfirmed(&self, error: &dyn Display) -> NotServing {
        tracing::debug!(group = self.group(), %error, "cannot get a read index");
        let expired = || NotServing::LeaseExpired { age: self.inner.leader.lease_age() };
        self.serving_lease().err().unwrap_or_else(expired)
    }

    /// Waits until the entry at `index` is applied here; false when it is not `within` that time.
    pub async fn wait_applied(&self, index: u64, within: Duration) -> bool {
        let wait = self.inner.raft.wait(Some(within));
        wait.applied_index_at_least(Some(index), "a read waits").await.is_ok()
    }

    /// Who leads, as this replica knows it.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        self.inner.leader.current()
    }

    /// The same, as it changes.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Leadership> {
        self.inner.leader.subscribe()
    }

    /// Tells the group that the state machine's flush advanced: [`StateMachine::snapshot_mark`] answers more than
    /// before. The log is then purged behind it, down to what is kept for followers. Cheap; the work is done elsewhere.
    pub fn flushed(&self) {
        self.inner.flushed.notify_one();
    }

    /// Retains the log after `index` for other voters, until the next call. `None` retains nothing for them.
    pub fn hold_log(&self, index: Option<u64>) {
        if self.inner.hold.set(index) {
            self.flushed();
        }
    }

    /// Tells the group up to where its log is archived: what is behind it stays, up to `archive_hold_log_bytes`.
    pub fn archived_to(&self, index: u64) {
        self.inner.archived.store(index, Ordering::Release);
    }

    /// How far the times of a term's entries are behind the wall clock, in milliseconds: no time passes in a group that nobody
    /// leads. `None` unless this replica has seen one of them being proposed since it was opened.
    #[must_use]
    pub fn clock_lag_ms(&self, term: u64) -> Option<u64> {
        self.inner.lags.of_term(term)
    }

    /// The group's part of the node's log.
    #[must_use]
    pub fn log(&self) -> &GroupLog {
        &self.inner.log
    }

    /// The state machine.
    #[must_use]
    pub fn state_machine(&self) -> &Arc<dyn StateMachine> {
        &self.inner.state_machine
    }

    /// Why the replica stopped for good, if it did: it must be replaced.
    #[must_use]
    pub fn halted(&self) -> Option<String> {
        let halted = self.inner.state.halted();
        halted.or_else(|| {
            let metrics = self.inner.raft.metrics();
            let fatal = metrics.borrow_watched().running_state.as_ref().err().map(ToString::to_string);
            fatal.filter(|_| !self.inner.stop.is_cancelled())
        })
    }

    /// Hands leadership to another voter, and waits until it leads or `within` is over. Reads and proposals are refused
    /// from the moment of the call until there is a new leader.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], also if a third replica took over; [`GroupError::Membership`] when `to` does not vote or leads already, or [`GroupError::Timeout`]: then an
    /// election will follow by itself.
    pub async fn transfer_leader(&self, to: u64, within: Duration) -> Result<(), GroupError> {
        let inner = &*self.inner;
        // Before serving ends: no other leader would come and begin it again.
        if to == inner.replica && self.leadership().is_self {
            return Err(GroupError::Membership { reason: "this replica leads already".to_owned() });
        }
        // It would not hear of it: the group would be without a leader until any of the others stands.
        if self.leadership().is_self && !self.members().voters.contains_key(&to) {
            return Err(GroupError::Membership { reason: format!("replica {to} does not vote") });
        }
        let closed = if to == inner.replica { None } else { inner.leader.close() };
        let Some(term) = closed else {
            return Err(GroupError::NotLeader { leader: self.leadership().leader });
        };
        inner.raft.trigger().transfer_leader(to).await.map_err(|_| self.gone())?;
        let wait = inner.raft.wait(Some(within));
        let moved = wait.metrics(
            |metrics| {
                metrics.current_term > term
                    && metrics.current_leader.is_some_and(|leader| leader != inner.replica)
            },
            "transferring leadership",
        );
        match moved.await {
            Ok(metrics) if metrics.current_leader == Some(to) => Ok(()),
            Ok(_) => Err(GroupError::NotLeader { leader: self.leadership().leader }),
            Err(_) => Err(GroupError::Timeout { what: "leadership to move", after: within }),
        }
    }

    /// Whether this replica stands for election when it hears of no leader. It votes either way.
    pub fn set_may_stand(&self, may_stand: bool) {
        self.inner.activity.signal(|a| &a.declines_to_stand, !may_stand);
    }

    /// For how long this replica has neither led nor been sent anything by a leader; counted from its start, if it never was.
    /// [`Group::leadership`] goes on naming a leader that is dead, until another is elected.
    #[must_use]
    pub fn unled_for(&self) -> Duration {
        // A leader that was replaced by replicas it does not know never sees a higher vote.
        let has_quorum = self.inner.activity.is_led.get() || self.leading_term().is_ok();
        if has_quorum && self.inner.leader.term_led_now().is_some() {
            self.inner.endpoint.note_leader();
        }
        self.inner.endpoint.unled_for()
    }

    /// Whether this replica, when it leads, tells the others so: without it they elect another after the lease.
    pub fn set_heartbeats(&self, sends: bool) {
        self.inner.activity.signal(|a| &a.is_muted, !sends);
    }

    /// Of the other voters whose nodes fit, the one with the longest log, as far as this leader knows.
    #[must_use]
    pub fn successor_among(&self, fits: impl Fn(&Peer) -> bool) -> Option<u64> {
        self.inner.leader.term_led_now()?;
        self.inner.leader.successor_among(fits)
    }

    /// The error for a group that does not run any more.
    pub(crate) fn gone(&self) -> GroupError {
        match self.halted() {
            Some(reason) => {
                GroupError::Halted { group: self.inner.group, replica: self.inner.replica, reason }
            }
            None => GroupError::Stopped,
        }
    }

    /// Stops the replica on this node and waits for its tasks; nothing is applied after it returns. Does not hand over
    /// leadership: see [`crate::group_registry::GroupRegistry::shutdown`].
    pub async fn shutdown(&self) {
        let inner = &*self.inner;
        inner.leader.close();
        inner.stop.cancel();
        inner.state.close();
        inner.router.remove(inner.replica);
        let _ending = inner.ending.lock().await;
        if let Err(error) = inner.raft.try_shutdown().await {
            tracing::error!(
                group = inner.group, replica = inner.replica, %error,
                "the Raft core did not shut down cleanly"
            );
        }
        inner.links.clear();
        let tasks = std::mem::take(&mut *inner.tasks.lock());
        for task in tasks {
            if let Err(error) = task.await {
                tracing::error!(group = inner.group, replica = inner.replica, %error, "a task of the group panicked");
            }
        }
        // What was handed to the group's thread before is through when this is.
        let _ = executor::run(&*inner.executor, inner.group, || ()).await;
        // An install has another thread. It would go on in a folder that is opened anew by then, or removed.
        inner.state.installed().await;
    }
}
