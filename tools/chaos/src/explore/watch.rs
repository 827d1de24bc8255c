//! What polling the servers has shown: when the cluster was last disturbed, and when all replicas were last current.

use std::collections::BTreeMap;

use evershard_health::META_GROUP;

use super::model::Time;
use crate::cluster::Look;

/// Polls this far apart show an overloaded machine, on which connections can time out.
const STARVED_AFTER: Time = Time::from_millis(1500);

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// Faults in progress.
    pub(super) faults: usize,
    pub(super) last_fault: Time,
    /// Also counts elections, absent servers, overload and changes of the replicas that vote.
    pub(super) last_disturbance: Time,
    /// Every replica has applied what was acknowledged before this time.
    pub(super) synced: Time,
    /// When nodes or the places of replicas last changed.
    pub(super) last_topology_change: Time,
    /// Lost servers whose replicas are not rebuilt yet.
    pub(super) repairs: usize,
    /// An unsafe recovery before cluster version 10 may have lost entries that were archived.
    pub(super) has_lost_entries: bool,
    /// The archive has kept only the log of running schedules for a while, so any checkpoint may lack its log.
    pub(super) has_trimmed_archive: bool,
    /// When each added server joined.
    pub(super) joined: BTreeMap<u64, Time>,
    /// When each server last lost its disk.
    pub(super) wiped: BTreeMap<u64, Time>,
    /// When a server last ran that its peers must refuse.
    pub(super) last_copy: Option<Time>,
    /// All wall clocks have been right since this time.
    pub(super) clock_wrong_until: Time,
    look: Look,
    last_poll: Time,
    /// The commit indexes by group that replicas are to reach, and when they were read.
    goal: Option<(Time, BTreeMap<u64, u64>)>,
}

impl Watch {
    /// `asked` is when the poll began.
    pub(super) fn record(&mut self, look: Look, nodes: usize, asked: Time, now: Time) {
        if self.faults > 0 {
            self.last_fault = now;
        }
        let committed = look.is_ready(nodes).and_then(|()| look.committed()).ok();
        let committed = committed.zip(look.meta_committed()).map(|(mut shards, meta)| {
            shards.insert(META_GROUP, meta);
            shards
        });
        let is_starved = now > self.last_poll + STARVED_AFTER;
        self.last_poll = now;
        if self.faults + self.repairs > 0
            || is_starved
            || committed.is_none()
            || look.voters() != self.look.voters()
        {
            self.last_disturbance = now;
        }
        if let (Some((since, goal)), Some(committed)) = (&self.goal, &committed)
            && goal.keys().eq(committed.keys())
            && look.has_applied(goal).is_ok()
            && look.has_applied_meta(goal[&META_GROUP], nodes)
        {
            self.synced = *since;
        }
        self.goal = committed.map(|committed| (asked, committed));
        self.look = look;
    }
}
