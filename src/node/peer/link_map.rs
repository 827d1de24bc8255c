//! Which nodes are better placed to lead a group, as a pure function of the links that fail.

use std::collections::{BTreeMap, BTreeSet};

/// What one node knows of the network. A link fails if either end says so.
#[derive(Debug, Default)]
pub(crate) struct LinkMap {
    failing: BTreeMap<u64, BTreeSet<u64>>,
    reporters: BTreeSet<u64>,
}

impl LinkMap {
    /// Adds a recent report of the nodes that `node` does not reach.
    pub(super) fn add(&mut self, node: u64, unreached: impl IntoIterator<Item = u64>) {
        self.reporters.insert(node);
        for other in unreached {
            self.failing.entry(node).or_default().insert(other);
            self.failing.entry(other).or_default().insert(node);
        }
    }

    /// How many of the node's links fail.
    pub(crate) fn failures(&self, node: u64) -> usize {
        self.failing.get(&node).map_or(0, BTreeSet::len)
    }

    /// Whether `node` could commit entries.
    pub(crate) fn has_quorum(&self, node: u64, voters: &[u64]) -> bool {
        let fails = |voter: &u64| self.failing.get(&node).is_some_and(|others| others.contains(voter));
        2 * voters.iter().filter(|voter| !fails(voter)).count() > voters.len()
    }

    /// The voters that should lead instead of `node`. They have a quorum, and `node` has none or has more failing links:
    /// leaders call each other in every BSP step, so the ends of a failing link should not both lead.
    ///
    /// Faults that hit all nodes alike, such as a dead peer or an overload, favor nobody.
    pub(crate) fn better_than(&self, node: u64, voters: &[u64]) -> Vec<u64> {
        let is_isolated = !self.has_quorum(node, voters);
        let is_better = |other: &u64| {
            self.reporters.contains(other)
                && self.has_quorum(*other, voters)
                && (is_isolated || self.failures(*other) < self.failures(node))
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
            map.add(*node, unreached.iter().copied());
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
    fn nobody_yields_to_a_node_that_is_as_badly_off_or_unheard() {
        let nobody = [const { Vec::<u64>::new() }; 3];
        assert_eq!(better(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]), nobody);
        assert_eq!(better(&[(1, &[4]), (2, &[4]), (3, &[4])]), nobody);
        assert_eq!(better(&[(1, &[2, 3])]), nobody);
    }
}
