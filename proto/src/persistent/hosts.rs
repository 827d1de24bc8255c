//! The hosts of a launch, with the indexes that make one host's arrival cost the same however many there are.

use std::fmt;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::codec::Repeated;
use crate::v1::LaunchHost;

/// In the order of their arrival. Every operation on one of them takes logarithmic time.
#[derive(Clone, Default)]
pub struct Hosts {
    /// By place. Places ascend and are not reused.
    all: OrdMap<u64, Arc<LaunchHost>>,
    next_place: u64,
    /// Ids and places. Descriptions have 0 for every id.
    ids: OrdSet<(u64, u64)>,
    /// Seats and places.
    seats: OrdSet<(u32, u64)>,
    /// The free seats that follow a taken one.
    gaps: OrdSet<u32>,
    /// Whether each has yet to become ready, and its place.
    spares: OrdSet<(bool, u64)>,
    /// Of those with a seat.
    ready: usize,
}

impl Hosts {
    /// The number of hosts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there is no host.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The earliest first.
    pub fn iter(&self) -> impl Iterator<Item = &LaunchHost> {
        self.all.values().map(|host| &**host)
    }

    /// The host with this id.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&LaunchHost> {
        self.all.get(&self.place_of(id)?).map(|host| &**host)
    }

    /// How many have a seat.
    #[must_use]
    pub fn seated(&self) -> usize {
        self.seats.len()
    }

    /// How many have a seat, and are ready for the next round.
    #[must_use]
    pub fn ready(&self) -> usize {
        self.ready
    }

    /// The earliest spare that is ready, or else the earliest one.
    #[must_use]
    pub fn next_spare(&self) -> Option<&LaunchHost> {
        self.all.get(&self.spares.get_min()?.1).map(|host| &**host)
    }

    /// The lowest seat that no host has.
    #[must_use]
    pub fn free_seat(&self) -> u32 {
        if self.is_taken(0) { self.gaps.get_min().copied().unwrap_or(u32::MAX) } else { 0 }
    }

    /// Appends a host.
    pub fn push(&mut self, host: LaunchHost) {
        self.insert(self.next_place, host);
        self.next_place += 1;
    }

    /// Removes the host with this id.
    pub fn remove(&mut self, id: u64) -> Option<LaunchHost> {
        self.take(self.place_of(id)?)
    }

    /// Removes all hosts.
    pub fn clear(&mut self) {
        *self = Hosts::default();
    }

    /// Changes the host with this id, if there is one.
    pub fn update(&mut self, id: u64, change: impl FnOnce(&mut LaunchHost)) {
        let Some(place) = self.place_of(id) else { return };
        let Some(mut host) = self.take(place) else { return };
        change(&mut host);
        self.insert(place, host);
    }

    fn place_of(&self, id: u64) -> Option<u64> {
        self.ids.range::<_, (u64, u64)>((id, 0)..=(id, u64::MAX)).next().map(|entry| entry.1)
    }

    fn is_taken(&self, seat: u32) -> bool {
        self.seats.range::<_, (u32, u64)>((seat, 0)..=(seat, u64::MAX)).next().is_some()
    }

    fn insert(&mut self, place: u64, host: LaunchHost) {
        self.ids.insert((host.id, place));
        if let Some(seat) = host.seat {
            self.seats.insert((seat, place));
            self.ready += usize::from(host.address.is_some());
            self.update_gaps(seat);
        } else {
            self.spares.insert((host.address.is_none(), place));
        }
        self.all.insert(place, Arc::new(host));
    }

    fn take(&mut self, place: u64) -> Option<LaunchHost> {
        let host = Arc::unwrap_or_clone(self.all.remove(&place)?);
        self.ids.remove(&(host.id, place));
        if let Some(seat) = host.seat {
            self.seats.remove(&(seat, place));
            self.ready -= usize::from(host.address.is_some());
            self.update_gaps(seat);
        } else {
            self.spares.remove(&(host.address.is_none(), place));
        }
        Some(host)
    }

    /// Follows a change of this seat's holder.
    fn update_gaps(&mut self, changed: u32) {
        for seat in [changed, changed.saturating_add(1)] {
            if seat > 0 && self.is_taken(seat - 1) && !self.is_taken(seat) {
                self.gaps.insert(seat);
            } else {
                self.gaps.remove(&seat);
            }
        }
    }
}

impl PartialEq for Hosts {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl FromIterator<LaunchHost> for Hosts {
    fn from_iter<I: IntoIterator<Item = LaunchHost>>(items: I) -> Self {
        let mut hosts = Hosts::default();
        items.into_iter().for_each(|host| hosts.push(host));
        hosts
    }
}

impl<'a> IntoIterator for &'a Hosts {
    type Item = &'a LaunchHost;
    type IntoIter = Box<dyn Iterator<Item = &'a LaunchHost> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl Repeated for Hosts {
    type Item = LaunchHost;

    fn append(&mut self, host: LaunchHost) {
        self.push(host);
    }

    fn field_bytes(&self, tag: u32) -> usize {
        self.iter().map(|host| prost::encoding::message::encoded_len(tag, host)).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_indexes_agree_with_a_search(changes in prop::collection::vec((0..8_u64, any::<bool>(), prop::option::of(0..6_u32), any::<bool>()), 0..60)) {
            let mut hosts = Hosts::default();
            for (id, goes, seat, is_ready) in changes {
                let new = LaunchHost { id, seat, address: is_ready.then(String::new), ..Default::default() };
                match hosts.get(id) {
                    None => hosts.push(new),
                    Some(_) if goes => drop(hosts.remove(id)),
                    Some(_) => hosts.update(id, |host| *host = new),
                }
                let (seated, spares): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| host.seat.is_some());
                prop_assert_eq!(Some(hosts.free_seat()), (0..).find(|seat| seated.iter().all(|host| host.seat != Some(*seat))));
                prop_assert_eq!(hosts.next_spare(), spares.into_iter().min_by_key(|host| host.address.is_none()));
                prop_assert_eq!((hosts.seated(), hosts.ready()), (seated.len(), seated.iter().filter(|host| host.address.is_some()).count()));
            }
        }
    }
}
