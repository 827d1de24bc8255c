//! Which nodes are better placed to lead a group, as a pure function of the links that fail or lose packets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// What one node knows of the network. A link fails, or loses packets, if either end says so.
#[derive(Debug, Default)]
pub struct LinkMap {
    failing: Ends,
    /// The links that fail or lose packets.
    impaired: Ends,
    reporters: BTreeSet<u64>,
}

/// For each node, the other ends of some of its links.
#[derive(Debug, Default)]
struct Ends(BTreeMap<u64, BTreeSet<u64>>);

impl Ends {
    fn add(&mut self, node: u64, others: &[u64]) {
        for &other in others {
            self.0.entry(node).or_default().insert(other);
            self.0.entry(other).or_default().insert(node);
        }
    }

    fn count(&self, node: u64) -> usize {
        self.0.get(&node).map_or(0, BTreeSet::len)
    }

    /// Whether `node` reaches a majority of `voters` without these links.
    fn leave_quorum(&self, node: u64, voters: &[u64]) -> bool {
        let is_listed = |voter: &u64| self.0.get(&node).is_some_and(|others| others.contains(voter));
        2 * voters.iter().filter(|voter| !is_listed(voter)).count() > voters.len()
    }
}

impl LinkMap {
    /// Adds a recent report of the nodes that `node` does not reach, and of those to which it loses packets.
    pub(super) fn add(&mut self, node: u64, unreached: &[u64], lossy: &[u64]) {
        self.reporters.insert(node);
        self.failing.add(node, unreached);
        self.impaired.add(node, unreached);
        self.impaired.add(node, lossy);
    }

    /// Whether one of the node's links fails or loses packets.
    pub fn is_impaired(&self, node: u64) -> bool {
        self.impaired.count(node) > 0
    }

    /// Whether `node` could commit entries.
    pub fn has_quorum(&self, node: u64, voters: &[u64]) -> bool {
        self.failing.leave_quorum(node, voters)
    }

    /// The voters that should lead instead of `node`. They have a quorum, and `node` has none or ranks lower. A node ranks
    /// first by whether it has a quorum without lossy links, and then by having few failing links: leaders call each other
    /// in every BSP step, so the ends of a failing link should not both lead.
    ///
    /// Faults that hit all nodes alike, such as a dead peer or an overload, favor nobody.
    pub fn better_than(&self, node: u64, voters: &[u64]) -> Vec<u64> {
        let is_isolated = !self.has_quorum(node, voters);
        let rank = |node: u64| (self.impaired.leave_quorum(node, voters), Reverse(self.failing.count(node)));
        let is_better = |other: &u64| {
            self.reporters.contains(other)
                && self.has_quorum(*other, voters)
                && (is_isolated || rank(*other) > rank(node))
        };
        voters.iter().copied().filter(is_better).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each of the voters 1 to 3.
    fn better(reports: &[(u64, &[u64])]) -> [Vec<u64>; 3] {
        let mut map = LinkMap::default();
        for (node, unreached) in reports {
            map.add(*node, unreached, &[]);
        }
        [1, 2, 3].map(|node| map.better_than(node, &[1, 2, 3]))
    }

    #[test]
    fn an_isolated_node_and_the_ends_of_a_cut_link_yield() {
        assert_eq!(better(&[(1, &[2]), (2, &[1, 3]), (3, &[2])]), [vec![], vec![1, 3], vec![]]);
        assert_eq!(better(&[(1, &[2]), (2, &[]), (3, &[2])]), [vec![], vec![1, 3], vec![]]);
        assert_eq!(better(&[(1, &[2]), (2, &[1]), (3, &[])]), [vec![3], vec![3], vec![]]);
    }

    #[test]
    fn a_node_yields_if_it_has_no_quorum_without_lossy_links() {
        let better = |lossy: [&[u64]; 3]| {
            let mut map = LinkMap::default();
            for (node, lossy) in (1..).zip(lossy) {
                map.add(node, &[], lossy);
            }
            assert!(map.is_impaired(2) && map.has_quorum(2, &[1, 2, 3]));
            [1, 2, 3].map(|node| map.better_than(node, &[1, 2, 3]))
        };
        assert_eq!(better([&[2], &[], &[2]]), [vec![], vec![1, 3], vec![]]);
        let nobody = [const { Vec::<u64>::new() }; 3];
        assert_eq!(better([&[2], &[1], &[]]), nobody);
        assert_eq!(better([&[2, 3], &[1, 3], &[1, 2]]), nobody);
    }

    #[test]
    fn nobody_yields_to_a_node_that_is_as_badly_off_or_unheard() {
        let nobody = [const { Vec::<u64>::new() }; 3];
        assert_eq!(better(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]), nobody);
        assert_eq!(better(&[(1, &[4]), (2, &[4]), (3, &[4])]), nobody);
        assert_eq!(better(&[(1, &[2, 3])]), nobody);
    }
}
