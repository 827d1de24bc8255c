//! The partitions of a job, with the indexes that let a step or a sync visit only those that it changes.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use prost::Message;

use super::codec::Repeated;
use crate::v1::{PartitionLease, StepContributor};

/// A rank and an epoch.
type Holder = Option<(u32, u64)>;

fn key_of(holder: Option<StepContributor>) -> Holder {
    holder.map(|holder| (holder.rank, holder.epoch))
}

fn bytes_of(lease: &PartitionLease) -> usize {
    let length = lease.encoded_len();
    length + prost::length_delimiter_len(length)
}

/// Partitions with distinct numbers, oldest first. Every operation on one of them takes logarithmic time.
#[derive(Clone, Default)]
pub struct Leases {
    /// By place. Places ascend and are not reused.
    all: OrdMap<u64, Arc<PartitionLease>>,
    next_place: u64,
    places: OrdMap<u32, u64>,
    numbers: OrdMap<Arc<str>, u32>,
    by_holder: OrdSet<(Holder, u32)>,
    pending: OrdSet<u32>,
    /// Encoded, without the tags.
    bytes: usize,
}

impl Leases {
    /// The number of partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there is no partition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Their size as a field of a message.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.field_bytes(1)
    }

    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &PartitionLease> {
        self.all.values().map(|lease| &**lease)
    }

    /// The oldest partition.
    #[must_use]
    pub fn first(&self) -> Option<&PartitionLease> {
        self.iter().next()
    }

    /// The partition with this number.
    #[must_use]
    pub fn numbered(&self, number: u32) -> Option<&PartitionLease> {
        self.all.get(self.places.get(&number)?).map(|lease| &**lease)
    }

    /// The partition with this name, provided that names are distinct.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&PartitionLease> {
        self.numbered(*self.numbers.get(name)?)
    }

    /// Each distinct value of `holder`.
    pub fn holders(&self) -> impl Iterator<Item = Option<StepContributor>> {
        let next = move |holder: &Holder| {
            let later = (Bound::Excluded((*holder, u32::MAX)), Bound::Unbounded);
            self.by_holder.range::<_, (Holder, u32)>(later).next().map(|entry| entry.0)
        };
        std::iter::successors(self.by_holder.get_min().map(|entry| entry.0), next)
            .map(|holder| holder.map(|(rank, epoch)| StepContributor { rank, epoch }))
    }

    /// The numbers of the partitions with this `holder`, ascending.
    pub fn held_by(&self, holder: Option<StepContributor>) -> impl Iterator<Item = u32> {
        let holder = key_of(holder);
        self.by_holder.range::<_, (Holder, u32)>((holder, 0)..=(holder, u32::MAX)).map(|entry| entry.1)
    }

    /// The numbers of the partitions with pending progress, ascending.
    #[must_use]
    pub fn pending(&self) -> Vec<u32> {
        self.pending.iter().copied().collect()
    }

    /// Appends a partition, and removes any other with its number.
    pub fn push(&mut self, lease: PartitionLease) {
        self.remove(lease.partition);
        self.places.insert(lease.partition, self.next_place);
        self.numbers.insert(lease.name.as_str().into(), lease.partition);
        self.by_holder.insert((key_of(lease.holder), lease.partition));
        self.pending.extend(lease.pending.map(|_| lease.partition));
        self.bytes += bytes_of(&lease);
        self.all.insert(self.next_place, Arc::new(lease));
        self.next_place += 1;
    }

    /// Removes the partition with this number.
    pub fn remove(&mut self, number: u32) -> Option<PartitionLease> {
        let lease = self.all.remove(self.places.get(&number)?)?;
        self.places.remove(&number);
        self.numbers.remove(lease.name.as_str());
        self.by_holder.remove(&(key_of(lease.holder), number));
        self.pending.remove(&number);
        self.bytes -= bytes_of(&lease);
        Some(Arc::unwrap_or_clone(lease))
    }

    /// Changes the partition with this number, if there is one. Its number and name must stay.
    pub fn update(&mut self, number: u32, change: impl FnOnce(&mut PartitionLease)) {
        let Some(lease) = self.places.get(&number).and_then(|place| self.all.get_mut(place)) else { return };
        let (holder, bytes) = (lease.holder, bytes_of(lease));
        change(Arc::make_mut(lease));
        self.bytes = self.bytes + bytes_of(lease) - bytes;
        if lease.holder != holder {
            self.by_holder.remove(&(key_of(holder), number));
            self.by_holder.insert((key_of(lease.holder), number));
        }
        if lease.pending.is_some() {
            self.pending.insert(number);
        } else {
            self.pending.remove(&number);
        }
    }

    /// Changes every partition, as [`Leases::update`] does.
    pub fn update_all(&mut self, change: impl Fn(&mut PartitionLease)) {
        self.places.clone().keys().for_each(|number| self.update(*number, &change));
    }

    /// Removes all partitions.
    pub fn clear(&mut self) {
        *self = Leases { next_place: self.next_place, ..Leases::default() };
    }

    /// Whether this copy of `original` has changed. It skips what the two share.
    #[must_use]
    pub fn differs_from(&self, original: &Leases) -> bool {
        self.all.diff(&original.all).next().is_some()
    }
}

impl PartialEq for Leases {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl<'a> IntoIterator for &'a Leases {
    type Item = &'a PartitionLease;
    type IntoIter = Box<dyn Iterator<Item = &'a PartitionLease> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl Repeated for Leases {
    type Item = PartitionLease;

    fn append(&mut self, lease: PartitionLease) {
        self.push(lease);
    }

    fn field_bytes(&self, tag: u32) -> usize {
        self.len() * prost::encoding::key_len(tag) + self.bytes
    }
}

/// Follows one [`Leases`] through its changes, starting from an empty one. A decoded copy needs a new follower.
#[derive(Debug, Default)]
pub struct LeaseChanges {
    taken: OrdMap<u64, Arc<PartitionLease>>,
}

impl LeaseChanges {
    /// Takes up to `most` changes: the numbers of removed partitions, and the partitions that are new or changed.
    pub fn take(&mut self, now: &Leases, most: usize) -> (Vec<u32>, Vec<Arc<PartitionLease>>) {
        let (before, mut removed, mut changed) = (self.taken.clone(), Vec::new(), Vec::new());
        for change in before.diff(&now.all).take(most) {
            match change {
                DiffItem::Remove(place, lease) => {
                    self.taken.remove(place);
                    removed.push(lease.partition);
                }
                DiffItem::Add(place, lease) | DiffItem::Update { new: (place, lease), .. } => {
                    self.taken.insert(*place, Arc::clone(lease));
                    changed.push(Arc::clone(lease));
                }
            }
        }
        if removed.len() + changed.len() < most {
            // They are equal. Sharing their nodes makes the next comparison short.
            self.taken = now.all.clone();
        }
        (removed, changed)
    }

    /// Makes a named partition count as changed.
    pub fn repeat(&mut self, now: &Leases, partition: u32) {
        if let Some(taken) = now.places.get(&partition).and_then(|place| self.taken.get_mut(place)) {
            *taken = Arc::new(PartitionLease { partition, ..PartitionLease::default() });
        }
    }
}
