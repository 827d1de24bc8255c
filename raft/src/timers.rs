//! Decides when a replica sends heartbeats and when it campaigns. openraft's own timers are off.
//!
//! While pings (`liveness`) show that leader and followers agree, a group that may sleep has no timer running. Its lease
//! lapses, and the next request renews it with one round of heartbeats. Safety does not depend on this module: openraft
//! refuses to campaign or vote within the lease that it granted.

use std::sync::Arc;
use std::time::Duration;

use evershard_storage::mutants::Mutant;
use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;

use crate::group::GroupInner;
use crate::liveness::{Claim, Reachability};
use crate::role_changes::RoleChanges;
use crate::transport::Transport;
use crate::type_config::{Runtime, StoredMembership, Vote};

enum Next<T> {
    Sleep,
    WaitUntil(T),
    Heartbeat,
    Campaign,
}

pub(crate) struct Timers<RT: Runtime> {
    group: Arc<GroupInner<RT>>,
    transport: Arc<dyn Transport>,
    vote: Option<Vote>,
    members: Arc<StoredMembership>,
    heartbeat_at: RT::Instant,
    campaign_at: RT::Instant,
    /// Pre-votes and elections since the last leader, for backoff.
    pre_votes: u32,
    elections: u32,
}

impl<RT: Runtime> Timers<RT> {
    pub(crate) fn new(group: Arc<GroupInner<RT>>, transport: Arc<dyn Transport>) -> Self {
        let now = RT::Instant::now();
        Self {
            group,
            transport,
            vote: None,
            members: Arc::default(),
            heartbeat_at: now,
            campaign_at: now,
            pre_votes: 0,
            elections: 0,
        }
    }

    /// Runs until the replica stops.
    pub(crate) async fn run(mut self, roles: RoleChanges<RT>) {
        let group = Arc::clone(&self.group);
        group.stop.run_until_cancelled(self.drive(&group, roles)).await;
    }

    async fn drive(&mut self, group: &GroupInner<RT>, mut roles: RoleChanges<RT>) -> Option<()> {
        let server = group.raft.server_metrics();
        loop {
            roles.borrow_and_update();
            let peers_changed = group.router.liveness().changed();
            let (vote, members) = {
                let server = server.borrow_watched();
                (server.vote, Arc::clone(&server.membership_config))
            };
            let now = RT::Instant::now();
            self.observe(vote, members, now);
            let claim = Claim {
                group: group.group,
                term: vote.leader_id.term,
                leader: vote.leader_id.node_id,
                membership: self.members.log_id().map_or(0, |at| at.index()),
            };
            let next = if group.leader.term_led_now() == Some(claim.term) {
                self.lead(claim, now)
            } else {
                self.follow(claim, now)
            };
            if group.activity.is_led.get() {
                (self.elections, self.campaign_at) = (0, now);
            }
            let until = match next {
                Next::Sleep => None,
                Next::WaitUntil(at) => Some(at),
                Next::Heartbeat => {
                    group.raft.trigger().heartbeat().await.map(|()| Some(self.heartbeat_at)).ok()?
                }
                Next::Campaign => {
                    // While the core syncs a vote, its metrics are stale. A campaign queued behind that would end the election.
                    // The vote in memory is the lower one on a restarted leader, which openraft demotes without a write.
                    if group.raft.with_raft_state(|state| *state.vote_ref()).await.ok()? <= vote {
                        group.raft.trigger().elect(true).await.ok()?;
                    }
                    Some(self.campaign_at.max(RT::Instant::now() + group.options.timing.heartbeat))
                }
            };
            tokio::select! {
                biased;
                changed = roles.changed() => changed.ok()?,
                () = group.activity.wake.notified() => {}
                () = peers_changed => {}
                Some(()) = async { RT::sleep_until(until?).await; Some(()) } => {}
            }
        }
    }

    fn observe(&mut self, vote: Vote, members: Arc<StoredMembership>, now: RT::Instant) {
        let options = &self.group.options;
        if members != self.members {
            for (_, peer) in members.nodes().filter(|(_, peer)| peer.node != options.node) {
                self.group.router.liveness().watch::<RT>(peer, &self.transport, &options.timing);
            }
            self.members = members;
        }
        if self.vote.replace(vote).is_some_and(|before| before != vote) {
            // An election takes several syncs in a row. On a slow disk, a fixed timeout would interrupt every one.
            self.elections += u32::from(!vote.committed);
            self.campaign_at =
                now + (options.timing.election_max + self.stagger()) * self.elections.clamp(1, 8);
            self.pre_votes = 0;
        }
    }

    fn lead(&mut self, claim: Claim, now: RT::Instant) -> Next<RT::Instant> {
        let group = &*self.group;
        let (activity, liveness) = (&group.activity, group.router.liveness());
        if activity.is_muted.get() || group.leader.is_closed(claim.term) {
            self.withdraw();
            return Next::Sleep;
        }
        liveness.publish(group.replica, Some(claim));
        let is_up = |_, node| liveness.reachability(node) != Reachability::Down;
        let agrees = |replica, node| replica == group.replica || liveness.confirms(node, replica, claim);
        activity.is_isolated.set(!self.is_quorum(is_up));
        activity.is_led.set(self.is_quorum(agrees));
        let needs_heartbeat = |replica, node| {
            let is_uninformed =
                activity.uninformed.lock().contains_key(&replica) && !Mutant::SleepBeforeCommit.is_on();
            is_up(replica, node) && (is_uninformed || !agrees(replica, node))
        };
        let is_needed = !activity.may_sleep.get()
            || !activity.is_led.get()
            || activity.wants_lease.get()
            || self.members.nodes().any(|(replica, peer)| needs_heartbeat(*replica, peer.node));
        if !is_needed {
            return Next::Sleep;
        }
        if now < self.heartbeat_at {
            return Next::WaitUntil(self.heartbeat_at);
        }
        activity.wants_lease.set(false);
        if activity.may_sleep.get() {
            liveness.rouse();
        }
        let timing = &group.options.timing;
        // The lease of a group that never sleeps must outlast a late heartbeat.
        let resting = (timing.election_max.saturating_sub(timing.lease_margin) / 2).max(timing.heartbeat);
        self.heartbeat_at = now + if liveness.is_resting() { resting } else { timing.heartbeat };
        Next::Heartbeat
    }

    fn follow(&mut self, claim: Claim, now: RT::Instant) -> Next<RT::Instant> {
        let group = &*self.group;
        let (activity, liveness, timing) = (&group.activity, group.router.liveness(), &group.options.timing);
        let leader = self.members.get_node(&claim.leader);
        let is_led = activity.was_contacted.get()
            && self.vote.is_some_and(|vote| vote.committed)
            && leader.is_some_and(|peer| {
                liveness.confirms(peer.node, claim.leader, claim)
                    || (Mutant::PingProvesLeader.is_on()
                        && liveness.reachability(peer.node) == Reachability::Up)
            });
        liveness.publish(group.replica, is_led.then_some(claim));
        if activity.is_led.set(is_led) && !is_led {
            group.endpoint.note_leaderless();
            self.campaign_at =
                self.campaign_at.max(now + (timing.election_max - timing.election_min) + self.stagger());
            self.pre_votes = 0;
        }
        if is_led || activity.declines_to_stand.get() || self.members.log_id().is_none() {
            return Next::Sleep;
        }
        let at = self.campaign_at.max(group.endpoint.contacted_at() + timing.election_max + self.stagger());
        if now < at {
            return Next::WaitUntil(at);
        }
        self.pre_votes = self.pre_votes.saturating_add(1);
        self.campaign_at =
            now + (timing.heartbeat * (1 << self.pre_votes.min(8))).min(timing.election_max) + self.stagger();
        Next::Campaign
    }

    /// Voters campaign one after another. The order depends on the group, which spreads a failed node's groups evenly.
    fn stagger(&self) -> Duration {
        let former = self.vote.map(|vote| vote.leader_id.node_id);
        let voters: Vec<u64> = self.members.voter_ids().filter(|voter| Some(*voter) != former).collect();
        let own = voters.iter().position(|voter| *voter == self.group.replica);
        let turn =
            own.map_or(voters.len(), |own| (own + self.group.group as usize % voters.len()) % voters.len());
        self.group.options.timing.heartbeat * (1 + 5 * turn as u32) / 10
    }

    fn is_quorum(&self, counts: impl Fn(u64, u64) -> bool) -> bool {
        let counts =
            |voter: &&u64| self.members.get_node(voter).is_some_and(|peer| counts(**voter, peer.node));
        let configs = self.members.membership().get_joint_config();
        configs.iter().all(|voters| 2 * voters.iter().filter(counts).count() > voters.len())
    }

    fn withdraw(&self) {
        self.group.router.liveness().publish(self.group.replica, None);
        self.group.activity.is_led.set(false);
    }
}

impl<RT: Runtime> Drop for Timers<RT> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
