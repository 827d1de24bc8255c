//! Who leads, and whether this replica may answer leader-consistent reads now.
//!
//! A read needs three things: this replica leads its term; it has applied everything up to its own first entry of that
//! term (found out once per term by a linearizable read, then remembered); and a quorum acknowledged it within the
//! lease, counted from when it sent what was acknowledged. The check borrows openraft's metrics, reads two atomics
//! and compares a few times: no channel, no allocation.
//!
//! Invariants:
//! - the lease is shorter than the time for which a quorum refuses to vote, by a margin for clocks;
//! - serving ends before leadership is given away, and does not resume in that term;
//! - a new term starts not serving.
//!
//! Not here: elections, and when a quorum acknowledged what (openraft).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evershard_storage::mutants::Mutant;
use futures_util::FutureExt as _;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, Raft, RaftMetrics, ReadPolicy, ServerState};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::activity::Activity;
use crate::applier::{Applier, ApplierState};
use crate::error::NotServing;
use crate::options::RaftTiming;
use crate::role_changes::RoleChanges;
use crate::stretch::{real_elapsed, stretched};
use crate::type_config::{Peer, Runtime, StoredMembership, TypeConfig, Vote};

/// Who leads a group, as this replica knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The leader and where it is.
    pub leader: Option<(u64, Peer)>,
    /// This replica leads.
    pub is_self: bool,
    /// It leads and has applied everything that came before its term: it serves while its lease holds.
    pub is_ready: bool,
}

/// See the module.
pub(crate) struct LeaderWatch<RT: Runtime> {
    replica: u64,
    metrics: WatchReceiverOf<TypeConfig<RT>, RaftMetrics<TypeConfig<RT>>>,
    server: WatchReceiverOf<TypeConfig<RT>, RaftServerMetrics<TypeConfig<RT>>>,
    state: Arc<ApplierState>,
    activity: Arc<Activity>,
    serve_within: Duration,
    /// One above the term that is ready; 0: none.
    ready: AtomicU64,
    /// One above the term whose leadership is being given away; 0: none.
    closed: AtomicU64,
    changes: watch::Sender<Leadership>,
}

impl<RT: Runtime> LeaderWatch<RT> {
    pub(crate) fn new(
        replica: u64,
        raft: &Raft<TypeConfig<RT>, Applier<RT>>,
        state: Arc<ApplierState>,
        activity: Arc<Activity>,
        timing: &RaftTiming,
    ) -> Self {
        Self {
            replica,
            metrics: raft.metrics(),
            server: raft.server_metrics(),
            state,
            activity,
            serve_within: timing.election_max.saturating_sub(timing.lease_margin),
            ready: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            changes: watch::Sender::new(Leadership::default()),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Leadership> {
        self.changes.subscribe()
    }

    /// See [`crate::group::Group::serving_lease`].
    pub(crate) fn check(&self) -> Result<(), NotServing> {
        let (_, age) = self.leading()?;
        if self.holds(age) { Ok(()) } else { Err(NotServing::LeaseExpired { age }) }
    }

    fn holds(&self, age: Option<Duration>) -> bool {
        age.is_some_and(|age| age < self.serve_within || Mutant::StaleLease.is_on())
            || (Mutant::PingRenewsLease.is_on() && self.activity.is_led.get())
    }

    /// Whether openraft accepts writes. Its lease stretches with the timers, and that of reads does not.
    fn takes_writes(&self, age: Option<Duration>) -> bool {
        self.holds(age) || age.is_some_and(|age| age < stretched(self.serve_within))
    }

    /// See [`crate::group::Group::lease`].
    pub(crate) async fn lease(&self) -> Result<(), NotServing> {
        let (term, age) = self.leading()?;
        if age.is_none_or(|age| age > self.serve_within * 2 / 3) {
            self.activity.signal(|a| &a.wants_lease, true);
        }
        if self.holds(age) {
            return Ok(());
        }
        let asked_at = RT::Instant::now();
        let is_served = |age| self.holds(age) || self.acknowledged_at(term) >= Some(asked_at);
        Box::pin(self.renew_while(|| self.leading().is_ok_and(|(_, age)| !is_served(age)))).await;
        let (_, age) = self.leading()?;
        if is_served(age) { Ok(()) } else { Err(NotServing::LeaseExpired { age }) }
    }

    /// When this replica sent the latest request that a quorum acknowledged, if it still leads `term`.
    fn acknowledged_at(&self, term: u64) -> Option<RT::Instant> {
        let metrics = self.metrics.borrow_watched();
        let leads = self.led_term(&metrics.vote, metrics.state) == Some(term);
        metrics.last_quorum_acked.filter(|_| leads).map(|at| *at)
    }

    /// Whether this replica leads and its lease for writes has lapsed, but can be renewed.
    pub(crate) fn needs_renewal(&self) -> bool {
        self.leading().is_ok_and(|(_, age)| !self.takes_writes(age))
    }

    /// Sends heartbeats until no renewal is needed, for at most one lease interval.
    pub(crate) async fn renew(&self) {
        self.renew_while(|| self.needs_renewal()).await;
    }

    async fn renew_while(&self, is_needed: impl Fn() -> bool + Sync) {
        const ATTEMPTS: u32 = 4;
        let mut metrics = self.metrics.clone();
        for _ in 0..ATTEMPTS {
            self.activity.signal(|a| &a.wants_lease, true);
            let renewed = async { while is_needed() && metrics.changed().await.is_ok() {} };
            if RT::timeout(self.serve_within / ATTEMPTS, renewed).await.is_ok() {
                return;
            }
        }
    }

    /// See [`crate::group::Group::leading_term`]. Also returns the age of the lease.
    pub(crate) fn leading(&self) -> Result<(u64, Option<Duration>), NotServing> {
        if self.state.is_halted() {
            // Before openraft says so.
            return Err(NotServing::Halted { reason: self.state.halted().unwrap_or_default() });
        }
        let metrics = self.metrics.borrow_watched();
        if let Err(fatal) = &metrics.running_state {
            let reason = self.state.halted().unwrap_or_else(|| fatal.to_string());
            return Err(NotServing::Halted { reason });
        }
        let Some(term) = self.led_term(&metrics.vote, metrics.state) else {
            let leader = self.other(metrics.current_leader, &metrics.membership_config);
            return Err(NotServing::NotLeader { leader });
        };
        if self.is_closed(term) {
            return Err(NotServing::Transferring);
        }
        if self.ready.load(Ordering::Acquire) != term + 1 {
            return Err(NotServing::Recovering);
        }
        let age = age_of(&metrics);
        if age.is_none_or(|age| age > self.serve_within / 2) && self.is_alone(&metrics.membership_config) {
            return Ok((term, Some(Duration::ZERO)));
        }
        let activity = &self.activity;
        if self.takes_writes(age)
            || (activity.may_sleep.get() && !activity.is_isolated.get() && !activity.is_muted.get())
        {
            return Ok((term, age));
        }
        Err(NotServing::LeaseExpired { age })
    }

    /// Whether this replica leads and has applied everything that came before its term.
    pub(crate) fn is_ready(&self) -> bool {
        self.term_led_now().is_some_and(|term| self.ready.load(Ordering::Acquire) == term + 1)
    }

    /// Time since a quorum last acknowledged this leader.
    pub(crate) fn lease_age(&self) -> Option<Duration> {
        let metrics = self.metrics.borrow_watched();
        self.led_term(&metrics.vote, metrics.state)?;
        if self.is_alone(&metrics.membership_config) {
            return Some(Duration::ZERO);
        }
        age_of(&metrics)
    }

    /// Stops serving for the rest of the term that this replica leads; answers with the term.
    pub(crate) fn close(&self) -> Option<u64> {
        let term = self.term_led_now()?;
        self.closed.store(term + 1, Ordering::Release);
        self.activity.wake.notify_one();
        Some(term)
    }

    pub(crate) fn is_closed(&self, term: u64) -> bool {
        self.closed.load(Ordering::Acquire) == term + 1
    }

    /// The term that this replica leads, if it does.
    pub(crate) fn term_led_now(&self) -> Option<u64> {
        let server = self.server.borrow_watched();
        self.led_term(&server.vote, server.state)
    }

    fn led_term(&self, vote: &Vote, state: ServerState) -> Option<u64> {
        let leads = state == ServerState::Leader && vote.committed && vote.leader_id.node_id == self.replica;
        leads.then_some(vote.leader_id.term)
    }

    fn is_alone(&self, membership: &StoredMembership) -> bool {
        membership.voter_ids().eq(std::iter::once(self.replica))
    }

    fn other(&self, leader: Option<u64>, membership: &StoredMembership) -> Option<(u64, Peer)> {
        let leader = leader.filter(|leader| *leader != self.replica)?;
        Some((leader, membership.get_node(&leader)?.clone()))
    }

    /// The leader as known now, this replica included.
    pub(crate) fn current(&self) -> Leadership {
        let server = self.server.borrow_watched();
        let membership = &server.membership_config;
        let led = self.led_term(&server.vote, server.state);
        let leader = match led {
            Some(_) => membership.get_node(&self.replica).map(|peer| (self.replica, peer.clone())),
            None => self.other(server.current_leader, membership),
        };
        let is_ready = led.is_some_and(|term| self.ready.load(Ordering::Acquire) == term + 1);
        Leadership { term: server.vote.leader_id.term, leader, is_self: led.is_some(), is_ready }
    }

    fn publish(&self) {
        let current = self.current();
        self.changes.send_if_modified(|known| {
            let changed = *known != current;
            *known = current;
            changed
        });
    }

    /// Follows leadership until stopped: publishes changes, makes a new term ready, steps down when removed. Has the replica halt when
    /// openraft ends by itself. Calls `elected` with the previous leader's node, if known, when this replica becomes leader.
    pub(crate) async fn follow(
        self: Arc<Self>,
        raft: Raft<TypeConfig<RT>, Applier<RT>>,
        mut roles: RoleChanges<RT>,
        retry: Duration,
        elected: impl Fn(Option<u64>),
        stop: CancellationToken,
    ) {
        let mut last_leader: Option<(u64, u64)> = None;
        loop {
            // Looked at first: a core that is gone still seems to lead, and would be asked for its new term for ever.
            let is_gone = matches!(roles.changed().now_or_never(), Some(Err(_)));
            roles.borrow_and_update();
            self.publish();
            if let Leadership { term, leader: Some((_, peer)), is_self, .. } = self.current() {
                let before = last_leader.replace((term, peer.node));
                if is_self && before != last_leader {
                    elected(before.map(|(_, node)| node));
                }
            }
            let led = self.term_led_now();
            let step = async {
                match led {
                    _ if is_gone => false,
                    Some(term) if self.ready.load(Ordering::Acquire) != term + 1 => {
                        self.make_ready(term, &raft, retry).await;
                        true
                    }
                    Some(_) if self.is_removed() => {
                        self.step_down(&raft, retry).await;
                        true
                    }
                    _ => roles.changed().await.is_ok(),
                }
            };
            let step = std::pin::pin!(step);
            let stopped = std::pin::pin!(stop.cancelled());
            match futures_util::future::select(stopped, step).await {
                futures_util::future::Either::Right((true, _)) => {}
                // Stopped, or openraft is gone: nobody leads as far as this replica is concerned.
                _ => {
                    if !stop.is_cancelled() {
                        self.halt();
                    }
                    self.changes.send_modify(|known| {
                        *known = Leadership { term: known.term, ..Leadership::default() };
                    });
                    return;
                }
            }
        }
    }

    /// openraft has ended by itself. Of an error it tells in its metrics; after a panic they stay as they were, and this replica would
    /// seem to run, and to lead, for as long as its node does.
    fn halt(&self) {
        let fatal = self.metrics.borrow_watched().running_state.as_ref().err().map(ToString::to_string);
        let reason = fatal.unwrap_or_else(|| "its Raft core panicked".to_owned());
        if !self.state.is_halted() {
            tracing::error!(replica = self.replica, %reason, "replica halted");
        }
        self.state.halt(reason);
    }

    /// One linearizable read: when it is through, everything up to this term's first entry is applied.
    async fn make_ready(&self, term: u64, raft: &Raft<TypeConfig<RT>, Applier<RT>>, retry: Duration) {
        match self.while_leading(term, raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Some(Ok(_)) if self.term_led_now() == Some(term) => {
                tracing::info!(replica = self.replica, term, "became leader and is serving");
                self.ready.store(term + 1, Ordering::Release);
            }
            Some(Ok(_)) | None => {}
            Some(Err(error)) => {
                tracing::debug!(replica = self.replica, term, %error, "the new term is not ready yet");
                RT::sleep(retry).await;
            }
        }
    }

    /// What `asked` comes to; `None` when this replica leads `term` no more before that. openraft would go on waiting until as much is applied
    /// as this leader had in its log. The next one may have less, and nobody proposes anything to a leader that is not ready.
    pub(crate) async fn while_leading<T>(&self, term: u64, asked: impl Future<Output = T>) -> Option<T> {
        let mut server = self.server.clone();
        let over = async { while self.term_led_now() == Some(term) && server.changed().await.is_ok() {} };
        let over = std::pin::pin!(over);
        let asked = std::pin::pin!(asked);
        match futures_util::future::select(over, asked).await {
            futures_util::future::Either::Left(_) => None,
            futures_util::future::Either::Right((done, _)) => Some(done),
        }
    }

    fn is_removed(&self) -> bool {
        let server = self.server.borrow_watched();
        let committed = &server.committed_membership_config;
        committed.log_id().is_some() && !committed.voter_ids().any(|voter| voter == self.replica)
    }

    /// A leader that was voted out hands over to the voter that has most, and becomes a learner.
    async fn step_down(&self, raft: &Raft<TypeConfig<RT>, Applier<RT>>, wait: Duration) {
        self.close();
        if let Some(to) = self.best_successor()
            && let Err(error) = raft.trigger().transfer_leader(to).await
        {
            tracing::debug!(replica = self.replica, %error, "leadership transfer failed");
        }
        RT::sleep(wait).await;
        let (vote, membership) = {
            let server = self.server.borrow_watched();
            (server.vote, *server.membership_config.log_id())
        };
        if let Err(error) = raft.trigger().refresh_server_state(Some(vote), membership).await {
            tracing::debug!(replica = self.replica, %error, "cannot step down as leader");
        }
    }

    /// The other voter with the longest log, as far as this leader knows.
    pub(crate) fn best_successor(&self) -> Option<u64> {
        self.successor_among(|_| true)
    }

    /// The same among those whose nodes fit.
    pub(crate) fn successor_among(&self, fits: impl Fn(&Peer) -> bool) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let membership = &metrics.membership_config;
        membership
            .voter_ids()
            .filter(|voter| *voter != self.replica && membership.get_node(voter).is_some_and(&fits))
            .max_by_key(|voter| replication.get(voter).copied().flatten().map(|matched| matched.index() + 1))
    }
}

/// Real time since the leader sent the latest request that a quorum acknowledged.
fn age_of<RT: Runtime>(metrics: &RaftMetrics<TypeConfig<RT>>) -> Option<Duration> {
    metrics.last_quorum_acked.map(|at| real_elapsed(*at))
}
