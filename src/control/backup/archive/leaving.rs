//! Groups that a restore has replaced: their replicas stay until the end of their log is archived, so that a restore that was a mistake can be
//! undone with a replay. A node that is started again meanwhile opens them again. A group that was split stays likewise, until its
//! freeze is archived.
//!
//! Invariants:
//! - the restore does not wait for it: the new groups serve meanwhile, and those that stay neither take nor answer anything;
//! - none stays for ever: a target that takes nothing for two minutes is waited for no longer, and the log says what is lost;
//! - a group that was never cut has no archive: its replicas tell each other so, and go.
//!
//! A replica that is replaced within a group that goes on stays in the placement instead (`crate::placement::voters`).
//!
//! Not here: archiving (`turn`), opening and deleting replicas (`crate::placement::local`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::archive::GroupArchive;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_node::peer::Liveness;
use evershard_node::replica::{IdentityStore, ListedReplica, MetaView, Replicas};
use evershard_storage::log::GroupLog;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::turn::{Pace, id_before, last_archived};
use super::{Archive, GROUPS_AT_ONCE};
use crate::backup::lineage::split_of;

/// Longer than a request to a target is tried again.
const WAITED_FOR: Duration = Duration::from_mins(2);
/// Whoever archives a group tells the others within a second or two. After this the target is asked.
const ASKED_AFTER: Duration = Duration::from_secs(5);
/// Told in the place of the last entry that is archived, of a group that was never cut: more than any log has, so that nobody waits.
const NOTHING_TO_ARCHIVE: u64 = u64::MAX >> 1;

/// A replica of a group that went, at one moment.
struct Seen {
    /// The last entry that is to be archived; `None` while the replica is not open.
    end: Option<u64>,
    archived: u64,
    /// It leads the group, and can archive it.
    is_ready: bool,
    /// Somebody may miss what is not archived: one that was never cut has no archive.
    is_missed: bool,
    /// No other node has a replica, and without any this one never hears what else is committed.
    is_alone: bool,
}

#[derive(Debug)]
struct Left {
    end: Option<u64>,
    archived: u64,
    /// When more of it was archived.
    moved_at: Instant,
    is_ready: bool,
    is_given_up: bool,
}

impl Left {
    fn is_done(&self) -> bool {
        self.archived >= self.end.unwrap_or(NOTHING_TO_ARCHIVE)
    }
}

/// What this node knows of groups that went.
#[derive(Debug, Default)]
pub(super) struct Leaving {
    groups: Mutex<HashMap<u64, Left>>,
    news: Notify,
}

impl Leaving {
    /// Until this node leads a group that is to be archived at once.
    pub(super) async fn has_news(&self) {
        self.news.notified().await;
    }

    pub(super) fn announce(&self) {
        self.news.notify_one();
    }

    /// Whether the replica of a group stays.
    fn keeps(&self, group: u64, seen: &Seen, now: Instant) -> bool {
        let mut groups = self.groups.lock();
        let left = groups.entry(group).or_insert(Left {
            end: None,
            archived: seen.archived,
            moved_at: now,
            is_ready: false,
            is_given_up: false,
        });
        // The least: what a new leader adds is nothing that anybody misses, and what was never committed may go again.
        left.end = left.end.into_iter().chain(seen.end).min();
        if seen.archived > left.archived {
            (left.archived, left.moved_at) = (seen.archived, now);
        }
        if left.is_given_up || left.is_done() || (seen.is_alone && !seen.is_missed) {
            return false;
        }
        if seen.is_ready && !left.is_ready {
            self.news.notify_one();
        }
        left.is_ready = seen.is_ready;
        if now.saturating_duration_since(left.moved_at) < WAITED_FOR {
            return true;
        }
        left.is_given_up = true;
        if !seen.is_missed {
            return false;
        }
        let (first, last) = (left.archived + 1, left.end);
        tracing::error!(
            group,
            first,
            last,
            "a restore or a split replaced this group, and the end of its log could not be archived: these \
             entries are lost, and cannot be replayed"
        );
        false
    }

    /// Of groups that have no replica here any more nothing is to be known.
    pub(super) fn forget_all_but(&self, held: &HashSet<u64>) {
        self.groups.lock().retain(|group, _| held.contains(group));
    }

    /// Whether a group stays, and nothing more of its archive was heard of for a while.
    fn is_overdue(&self, group: u64, now: Instant) -> bool {
        self.groups.lock().get(&group).is_some_and(|left| {
            let is_quiet = now.saturating_duration_since(left.moved_at) >= ASKED_AFTER;
            !left.is_given_up && !left.is_done() && is_quiet
        })
    }
}

/// The last entry up to `index` that says something: the first one of a term, with which every leader begins, does not, and nobody misses it.
/// Each replica may have others of those at its end.
fn last_said(log: &GroupLog, mut index: u64) -> u64 {
    let is_first = |index: u64| {
        let own = log.entry_id(index).map(|id| id.term);
        own.zip(id_before(log, index)).is_some_and(|(own, (before, _))| own > before)
    };
    while index > 0 && is_first(index) {
        index -= 1;
    }
    index
}

/// Keeps replaced groups until their logs are archived.
#[derive(new)]
pub(crate) struct ArchiveRetention {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    archive: Arc<Archive>,
    liveness: Arc<Liveness>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
}

impl ArchiveRetention {
    /// Whether a group's archive, if it has one, reaches `index`. If not, the next turn starts now.
    pub(crate) fn has_archived(&self, group: u64, index: u64) -> bool {
        let is_uncut =
            self.replicas.shard(group).is_ok_and(|shard| shard.machine.remembered_above().is_none());
        let is_archived = !self.archive.is_on || is_uncut || self.archive.index(group) >= Some(index);
        if !is_archived {
            self.archive_now();
        }
        is_archived
    }

    /// Starts the next turn without waiting for the interval.
    pub(crate) fn archive_now(&self) {
        self.archive.leaving.announce();
    }

    /// How long it can take until another replica has archived what a leader lacks.
    pub(crate) fn patience(&self) -> Duration {
        Pace::of(&self.config).gap_after
    }

    /// Whether a replica of a group that is no more stays for now, because the end of its log is not archived yet. One that does not run
    /// is to be opened for it.
    pub(crate) fn is_archived_still(&self, held: &ListedReplica) -> bool {
        let is_lost = |replica: u64| {
            self.replicas.quarantined().iter().any(|found| found.is_lost && found.listed.replica == replica)
        };
        if !self.archive.is_on || !held.started || held.damaged || is_lost(held.replica) {
            return false;
        }
        let archived = self.archive.index(held.group);
        let mut seen = Seen {
            end: None,
            archived: archived.unwrap_or(0),
            is_ready: false,
            is_missed: true,
            is_alone: false,
        };
        if let Ok(replica) = self.replicas.shard(held.group) {
            let leadership = replica.raft.leadership();
            seen.is_ready = leadership.is_self && leadership.is_ready;
            // In this order: whoever leads with a lease has everything in its log that was committed before.
            replica.raft.request_lease();
            let serves = replica.raft.serving_lease().is_ok();
            let is_sealed = replica.machine.is_sealed();
            let frozen_at = split_of(&self.view.meta_state(), held.group).map(|split| split.frozen_at);
            let applied = replica.machine.applied().map_or(0, |position| position.index);
            let log = replica.raft.log();
            // Until its seal is applied, what was committed before it may be anything that it has.
            let last = if is_sealed { applied } else { log.state().last.map_or(0, |last| last.index) };
            let end = frozen_at.unwrap_or_else(|| last_said(log, last));
            // In this order: no cut is among what was applied by then.
            seen.is_missed = archived.is_some() || replica.machine.remembered_above().is_some();
            if applied >= end && !seen.is_missed {
                if is_sealed || serves || frozen_at.is_some() {
                    // Told to the others: one that has not heard yet what is committed may never hear it once this one is gone. A cut
                    // that comes now is of no checkpoint: whoever cuts sees that the group is gone.
                    self.archive.note(held.group, NOTHING_TO_ARCHIVE);
                }
                return false;
            }
            seen.end = Some(end);
            // A group of one replica needs no other.
            seen.is_alone = replica.raft.members().voters.len() > 1
                && !self.liveness.may_be_elsewhere(&self.view.meta_state(), held.group);
        }
        self.archive.leaving.keeps(held.group, &seen, Instant::now())
    }

    /// Asks the target for the end of groups that stay, that this node does not lead, and of which it hears nothing: the other nodes may have
    /// archived it, let their replicas go, and forgotten it since. Who is left alone takes the last leader for one for ever.
    pub(super) async fn look_up_left(&self, target: &Target, log: &str) {
        let (archive, now) = (&self.archive, Instant::now());
        let is_led_here =
            |group: u64| self.replicas.raft(group).is_some_and(|replica| replica.leadership().is_self);
        let held = self.identity.listed().into_iter().map(|held| held.group);
        let groups: Vec<u64> =
            held.filter(|group| archive.leaving.is_overdue(*group, now) && !is_led_here(*group)).collect();

        let ask = |group: u64| {
            let of_group = GroupArchive::new(target, log, group);
            async move {
                match last_archived(&of_group, archive.index(group)).await {
                    Ok(Some(last)) => archive.note(group, last),
                    Ok(None) => {}
                    Err(error) => {
                        tracing::debug!(group, %error, "cannot read the group's last archived index yet")
                    }
                }
            }
        };
        stream::iter(groups).for_each_concurrent(GROUPS_AT_ONCE, ask).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use evershard_storage::disk::RealDisk;
    use evershard_storage::log::{Driver, Entry, Log, LogOptions};

    use super::*;

    #[test]
    fn what_leaders_begin_with_is_not_waited_for() {
        let home = tempfile::tempdir().expect("a folder");
        let options = LogOptions::new(home.path().join("log"));
        let (log, _) = Log::open(options, Arc::new(RealDisk), Driver::Inline).expect("a log");
        let group = log.group(7, 1).expect("a group");
        let entry =
            |(index, term)| Entry { index, term, leader: 1, kind: 0, time_ms: 0, payload: Bytes::new() };
        let entries = (0..).zip([0, 1, 1, 1, 2, 3]).map(entry).collect();
        group.append(entries, Box::new(|done| done.expect("appended")));
        assert_eq!([0, 1, 2, 3, 4, 5].map(|index| last_said(&group, index)), [0, 0, 2, 3, 3, 3]);
        group.purge_through(group.entry_id(3).expect("it is there"), Box::new(|done| done.expect("purged")));
        assert_eq!(last_said(&group, 5), 3);
    }

    fn seen(end: u64, archived: u64) -> Seen {
        Seen { end: Some(end), archived, is_ready: false, is_missed: true, is_alone: false }
    }

    #[test]
    fn a_group_stays_until_its_end_is_archived_or_nothing_moves() {
        let (leaving, begun) = (Leaving::default(), Instant::now());
        let after = |waits: u32| begun + WAITED_FOR * waits / 2;
        assert!(leaving.keeps(7, &seen(20, 12), begun));
        // What a new leader adds to a sealed group is nothing that anybody misses.
        assert!(leaving.keeps(7, &seen(21, 19), after(1)));
        assert!(leaving.keeps(7, &seen(21, 19), after(2)), "it has moved since");
        assert!(!leaving.keeps(7, &seen(21, 20), after(2)));
        assert!(leaving.keeps(8, &seen(20, 12), begun) && leaving.keeps(8, &seen(20, 12), after(1)));
        assert!(!leaving.keeps(8, &seen(20, 12), after(2)), "the target is away");
        assert!(!leaving.keeps(8, &seen(20, 13), after(2)), "it goes, whatever comes later");
        assert!(!leaving.keeps(9, &seen(20, 20), begun));
    }

    #[test]
    fn one_that_is_not_open_yet_stays_and_is_asked_for() {
        let (leaving, begun) = (Leaving::default(), Instant::now());
        let closed = |archived| Seen { end: None, ..seen(0, archived) };
        let later = begun + ASKED_AFTER;
        assert!(!leaving.is_overdue(7, later));
        assert!(leaving.keeps(7, &closed(0), begun));
        assert!(!leaving.is_overdue(7, begun) && leaving.is_overdue(7, later));
        assert!(leaving.keeps(7, &closed(20), begun), "nobody knows whether that is all");
        assert!(!leaving.keeps(7, &seen(20, 20), begun) && !leaving.is_overdue(7, later));
        assert!(leaving.keeps(8, &closed(0), begun));
        assert!(!leaving.keeps(8, &closed(0), begun + WAITED_FOR), "nor for ever");
        assert!(!leaving.is_overdue(8, begun + 2 * WAITED_FOR));
    }

    #[test]
    fn a_group_that_was_never_cut_is_not_waited_for() {
        let (leaving, now) = (Leaving::default(), Instant::now());
        // This replica has entries of which it did not hear whether they are committed.
        let never_cut = |is_alone| Seen { is_missed: false, is_alone, ..seen(20, 0) };
        assert!(leaving.keeps(7, &never_cut(false), now), "others may know of a cut, and need its vote");
        assert!(!leaving.keeps(7, &seen(20, NOTHING_TO_ARCHIVE), now), "another one says so");
        assert!(leaving.keeps(8, &never_cut(false), now) && !leaving.keeps(8, &never_cut(true), now));
        assert!(leaving.keeps(9, &Seen { is_alone: true, ..seen(20, 12) }, now), "it was cut");
        let closed = Seen { end: None, ..seen(0, NOTHING_TO_ARCHIVE) };
        assert!(!leaving.keeps(10, &closed, now), "it need not even be opened");
    }

    #[test]
    fn what_is_known_of_a_group_goes_with_its_replica() {
        let (leaving, now) = (Leaving::default(), Instant::now());
        assert!(leaving.keeps(7, &seen(20, 12), now) && leaving.keeps(8, &seen(20, 12), now));
        leaving.forget_all_but(&HashSet::from([8, 9]));
        assert_eq!(leaving.groups.lock().keys().copied().collect::<Vec<_>>(), [8]);
    }
}
