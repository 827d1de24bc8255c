//! The copies in a node's memory: what they may take, and how long they stay.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_meta::local_state;
use evershard_node::error::RequestError;
use evershard_proto::limits::MIRROR_PART_BYTES;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, MetaJob, MetaState, MirrorHead, MirrorPart, MirroredCopy};

use super::record::Record;

/// Bounds the number of small copies.
const CHARGED_BYTES_MIN: u64 = 4096;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A job's local state at one clock.
pub struct StateCopy {
    pub(super) job: u64,
    pub(super) rank: u32,
    pub(super) run: String,
    pub(super) clock: u64,
    pub(super) has_index: bool,
    pub(super) parts: Vec<Bytes>,
    sums: Vec<u32>,
    lacking: u64,
    charged: u64,
    account: Arc<AtomicU64>,
    _alive: Arc<()>,
}

impl StateCopy {
    pub fn is_complete(&self) -> bool {
        self.lacking == 0
    }

    pub fn append(&mut self, part: &MirrorPart) -> Result<(), RequestError> {
        if part.data.len() as u64 != self.lacking.min(MIRROR_PART_BYTES as u64) {
            return Err(RequestError::new(ErrorKind::Invalid, "a part of the state has the wrong length"));
        }
        // The original would keep the whole receive buffer alive.
        let data = Bytes::copy_from_slice(&part.data);
        if crc32fast::hash(&data) != part.crc32 {
            return Err(
                RequestError::new(ErrorKind::Unavailable, "the state was corrupted on its way").retry_soon()
            );
        }
        self.lacking -= data.len() as u64;
        self.parts.push(data);
        self.sums.push(part.crc32);
        Ok(())
    }

    pub(super) fn is_intact(&self) -> bool {
        self.parts.iter().zip(&self.sums).all(|(part, sum)| crc32fast::hash(part) == *sum)
    }
}

impl Drop for StateCopy {
    fn drop(&mut self) {
        self.account.fetch_sub(self.charged, Relaxed);
    }
}

/// The copies for one record.
#[derive(Default)]
struct Mirror {
    /// The namespace of its job.
    scope: Option<Scope>,
    copies: Vec<Arc<StateCopy>>,
    /// Also counts the copies that are being received or stored.
    account: Arc<AtomicU64>,
    /// Room for all slots, so that another job cannot take it between two steps.
    reserved: u64,
    last_clock: u64,
    /// The clock of the last copy that came only to be stored. The reference lives as long as that copy.
    upload: (u64, Weak<()>),
    is_storing: bool,
    failure: Option<(Instant, RequestError)>,
}

impl Mirror {
    fn charged(&self) -> u64 {
        self.reserved.max(self.account.load(Relaxed))
    }

    /// Returns the copy to store now. `None` also if there is no such job or record.
    fn sweep(&mut self, job: Option<&MetaJob>, rank: u32, is_ending: bool) -> Option<Arc<StateCopy>> {
        let (mut copies, reserved) = (std::mem::take(&mut self.copies), std::mem::take(&mut self.reserved));
        let (job, local) = (job?, local_state::find(job?, rank)?);
        let (record, clock) = (Record::parse(&local.record).ok()?, local_state::clock_of(job, rank));
        let has_worker = local_state::can_upload(job, rank);
        // A published step ends without its workers.
        let reachable = clock..=if has_worker || job.publication.is_some() { u64::MAX } else { clock };
        copies.retain(|copy| {
            reachable.contains(&copy.clock)
                && record.accepts(&copy.run, copy.clock)
                && !local.clocks.contains(&copy.clock)
        });
        self.copies = copies;
        self.reserved = if has_worker && self.last_clock >= clock { reserved } else { 0 };
        let rests =
            self.is_storing || self.failure.as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_AFTER);
        let due =
            self.copies.iter().find(|copy| copy.clock == clock && !rests && (is_ending || !has_worker))?;
        self.is_storing = true;
        Some(due.clone())
    }
}

#[derive(new)]
pub(super) struct Held {
    limit: u64,
    /// The node is stopping.
    #[new(default)]
    pub(super) is_closed: bool,
    /// By job and rank.
    #[new(default)]
    mirrors: HashMap<(u64, u32), Mirror>,
}

impl Held {
    pub(super) fn charged(&self) -> u64 {
        self.mirrors.values().map(Mirror::charged).fold(0, u64::saturating_add)
    }

    /// The bytes that a job may hold for a rank. If the cluster `is_shared`, a namespace gets at most half of what the other
    /// namespaces leave, so that there is always room for another.
    fn room(&self, key: (u64, u32), scope: &Scope, is_shared: bool) -> u64 {
        let charged = |is_own: bool| {
            let others = self
                .mirrors
                .iter()
                .filter(|(other, mirror)| **other != key && (mirror.scope.as_ref() == Some(scope)) == is_own);
            others.map(|(_, mirror)| mirror.charged()).fold(0, u64::saturating_add)
        };
        let left = self.limit.saturating_sub(charged(false));
        let share = if is_shared { left / 2 } else { left };
        share.saturating_sub(charged(true))
    }

    pub(super) fn reserve(
        &mut self,
        job: u64,
        head: &MirrorHead,
        scope: Scope,
        is_shared: bool,
    ) -> Result<StateCopy, RequestError> {
        let MirrorHead { rank, clock, size, has_index, .. } = *head;
        let slots = u64::from(head.slots);
        let charged = size.max(CHARGED_BYTES_MIN);
        let room = self.room((job, rank), &scope, is_shared);
        let mirror = self.mirrors.entry((job, rank)).or_default();
        mirror.scope = Some(scope);
        mirror.copies.retain(|copy| slots == 0 || copy.clock.saturating_add(slots) > clock);
        let reserved = charged.saturating_mul(slots);
        let needed = reserved.max(mirror.account.load(Relaxed).saturating_add(charged));
        if needed > room {
            let what = format!(
                "the local state needs {needed} bytes of a node's memory, and {room} are free for this namespace: raise the servers' mirror_bytes"
            );
            // Only a copy that is being received or stored can be in the way of one that fits its slots.
            let kind = if slots > 0 && reserved <= room { ErrorKind::Exhausted } else { ErrorKind::TooLarge };
            return Err(RequestError::new(kind, what));
        }
        let alive = Arc::new(());
        if slots > 0 {
            (mirror.reserved, mirror.last_clock) = (reserved, clock.max(mirror.last_clock));
        } else {
            mirror.upload = (clock, Arc::downgrade(&alive));
        }
        mirror.account.fetch_add(charged, Relaxed);
        let (run, account, (parts, sums)) = (head.run.clone(), mirror.account.clone(), Default::default());
        Ok(StateCopy {
            job,
            rank,
            run,
            clock,
            has_index,
            parts,
            sums,
            lacking: size,
            charged,
            account,
            _alive: alive,
        })
    }

    /// False if the node is stopping.
    pub(super) fn keep(&mut self, new: StateCopy) -> bool {
        if !self.is_closed {
            let mirror = self.mirrors.entry((new.job, new.rank)).or_default();
            mirror.copies.retain(|copy| (&copy.run, copy.clock) != (&new.run, new.clock));
            mirror.copies.push(Arc::new(new));
            mirror.failure = None;
        }
        !self.is_closed
    }

    pub(super) fn find(&self, job: u64, head: &MirrorHead) -> Option<Arc<StateCopy>> {
        let mut copies = self.mirrors.get(&(job, head.rank))?.copies.iter();
        copies.find(|copy| (&copy.run, copy.clock) == (&head.run, head.clock)).cloned()
    }

    /// Drops what no restart can need. Returns the copies to store, each of which needs a call of [`Self::end_attempt`].
    /// A node that `is_leaving` the meta group stores its copies as one that stops does.
    pub(super) fn sweep(&mut self, state: &MetaState, is_leaving: bool) -> Vec<Arc<StateCopy>> {
        let mut due = Vec::new();
        self.mirrors.retain(|(job, rank), mirror| {
            due.extend(mirror.sweep(state.jobs.numbered(*job), *rank, self.is_closed || is_leaving));
            mirror.charged() > 0
        });
        due
    }

    pub(super) fn end_attempt(&mut self, copy: &Arc<StateCopy>, error: Option<RequestError>) {
        let Some(mirror) = self.mirrors.get_mut(&(copy.job, copy.rank)) else { return };
        if error.as_ref().is_some_and(|error| error.kind() == ErrorKind::Corrupt) {
            mirror.copies.retain(|other| !Arc::ptr_eq(other, copy));
        }
        (mirror.is_storing, mirror.failure) = (false, error.map(|error| (Instant::now(), error)));
    }

    /// A copy of the next clock counts too: its tick may be in flight, or committed and not yet applied on this node.
    pub(super) fn has_unsaved(&self) -> bool {
        self.mirrors.values().any(|mirror| mirror.is_storing || !mirror.copies.is_empty())
    }

    pub(super) fn list(&self, jobs: &[u64]) -> Vec<MirroredCopy> {
        let mut listed = Vec::new();
        for (&(job, rank), mirror) in self.mirrors.iter().filter(|(key, _)| jobs.contains(&key.0)) {
            let failure = mirror.failure.as_ref().map(|(_, error)| error.to_string()).unwrap_or_default();
            let upload = mirror.upload.1.upgrade().map(|_| (mirror.upload.0, true));
            for (clock, is_upload) in mirror.copies.iter().map(|copy| (copy.clock, false)).chain(upload) {
                listed.push(MirroredCopy { job, rank, clock, is_upload, failure: failure.clone() });
            }
        }
        listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_keeps_its_room_and_its_last_clocks() {
        let mut held = Held::new(35_000);
        let head = |clock, slots| MirrorHead { clock, slots, size: 10_000, ..Default::default() };
        for clock in 1..=5 {
            let copy = held.reserve(1, &head(clock, 3), Scope::of("a"), false).unwrap();
            assert!(held.keep(copy));
            assert_eq!(
                held.reserve(2, &head(1, 0), Scope::of("a"), false).err().map(|it| it.kind()),
                Some(ErrorKind::TooLarge)
            );
        }
        assert_eq!(Vec::from_iter(held.list(&[1]).iter().map(|copy| copy.clock)), [3, 4, 5]);
        assert!(held.sweep(&MetaState::default(), false).is_empty());
        assert_eq!(held.charged(), 0);
    }

    #[test]
    fn a_namespace_leaves_room_for_the_others() {
        let mut held = Held::new(160_000);
        let head = MirrorHead { slots: 2, size: 10_000, ..Default::default() };
        let mut jobs = 0..;
        let taken = [" ads/job", " search/job", " feed/job"].map(|name| {
            let fits = |job: &u64| held.reserve(*job, &head, Scope::of(name), true).is_ok();
            jobs.by_ref().take_while(fits).count()
        });
        assert_eq!(taken, [4, 2, 1]);
    }

    #[test]
    fn a_damaged_or_short_part_is_refused() {
        let mut copy = Held::new(1 << 20)
            .reserve(1, &MirrorHead { size: 3, ..Default::default() }, Scope::of("a"), false)
            .unwrap();
        let part =
            |data: &'static str| MirrorPart { head: None, data: data.into(), crc32: crc32fast::hash(b"abc") };
        assert_eq!(["ab", "abd", "abc"].map(|data| copy.append(&part(data)).is_ok()), [false, false, true]);
        assert!(copy.is_complete() && copy.is_intact());
    }
}
