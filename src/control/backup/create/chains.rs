//! The cuts that each namespace's next checkpoint can build upon.
//!
//! A shard retains removals back to one cut, which every new cut moves. With several namespaces, a cut must not move it past
//! what the others need. This is only in the meta leader's memory. After a failover or a split, the cut therefore stays until
//! every namespace has made a checkpoint, for an hour at most.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use evershard_proto::namespace::Scope;
use parking_lot::Mutex;

/// A namespace that makes no checkpoint for this long starts a new chain.
const KEPT_FOR: Duration = Duration::from_hours(48);

/// How long a namespace whose chain is unknown is assumed to have one.
const UNKNOWN_FOR: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(super) struct Chains {
    /// By group and scope: the cut, and when it was recorded.
    cuts: Mutex<HashMap<(u64, Scope), (u64, Instant)>>,
    /// By group: this node's term, and when it first cut the group in it, if the group had been cut before.
    taken_over: Mutex<HashMap<u64, (u64, Option<Instant>)>>,
}

impl Chains {
    pub(super) fn record(&self, scope: &Scope, cuts: impl Iterator<Item = (u64, u64)>) {
        let mut chains = self.cuts.lock();
        chains.retain(|_, (_, at)| at.elapsed() < KEPT_FOR);
        chains.extend(cuts.map(|(group, cut)| ((group, scope.clone()), (cut, Instant::now()))));
        let groups: HashSet<u64> = chains.keys().map(|(group, _)| *group).collect();
        self.taken_over.lock().retain(|group, _| groups.contains(group));
    }

    /// Drops all chains, whose indexes a shard may no longer accept.
    pub(super) fn forget(&self) {
        self.cuts.lock().clear();
    }

    /// The oldest cut of another scope, among those that the group still has the removals for. `present` have tables.
    pub(super) fn oldest_of_others(
        &self,
        (scope, present): (&Scope, &HashSet<Scope>),
        (group, term): (u64, u64),
        retained: Option<u64>,
    ) -> Option<u64> {
        let chains = self.cuts.lock();
        let mut taken_over = self.taken_over.lock();
        let since = taken_over.get(&group).filter(|(known, _)| *known == term);
        let since = since.map_or_else(|| retained.map(|_| Instant::now()), |(_, since)| *since);
        taken_over.insert(group, (term, since));
        let retained = retained?;
        if let Some(since) = since.filter(|since| since.elapsed() < UNKNOWN_FOR) {
            let is_known =
                |other: &Scope| chains.get(&(group, other.clone())).is_some_and(|(_, at)| *at >= since);
            if !scope.is_all() && !present.iter().all(|other| other == scope || is_known(other)) {
                return Some(retained);
            }
        }
        let others = chains.iter().filter(|((of, other), _)| *of == group && other != scope);
        others.map(|(_, (cut, _))| *cut).filter(|cut| *cut >= retained).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_keeps_the_removals_for_a_namespace_that_it_has_not_heard_of() {
        let (own, other): (Scope, Scope) = ("a".parse().unwrap(), "b".parse().unwrap());
        let (chains, present) = (Chains::default(), HashSet::from([own.clone(), other.clone()]));
        let oldest = |term, retained| chains.oldest_of_others((&own, &present), (7, term), retained);
        assert_eq!((oldest(1, None), oldest(1, Some(10))), (None, None), "this leader made the first cut");
        assert_eq!(oldest(2, Some(10)), Some(10));
        chains.record(&other, [(7, 30)].into_iter());
        assert_eq!(oldest(2, Some(10)), Some(30));
    }
}
