//! Which kinds of operations have met.
//!
//! Two operations meet if both took effect, and they overlapped or one was the next to begin after the other.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::Serialize;

use super::model::Window;

#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Pairs {
    /// The lesser name is first.
    overlapped: BTreeSet<(String, String)>,
    /// The earlier operation is first.
    followed: BTreeSet<(String, String)>,
    /// By kind, those that it has met in any way. Generation looks up every pair at each step.
    #[serde(skip)]
    partners: HashMap<String, HashSet<String>>,
}

fn pair(first: &str, second: &str) -> (String, String) {
    (first.to_owned(), second.to_owned())
}

impl Pairs {
    /// Adds the operations of one history.
    pub(super) fn record(&mut self, operations: &[(String, Window)]) {
        let mut sorted: Vec<_> = operations.iter().collect();
        sorted.sort_by_key(|(_, window)| window.from);
        for (at, (first, window)) in sorted.iter().enumerate() {
            for (second, later) in &sorted[at + 1..] {
                self.add(first, second, later.from < window.to);
                if later.from >= window.to {
                    break;
                }
            }
        }
    }

    pub(super) fn add(&mut self, first: &str, second: &str, overlap: bool) {
        for (one, other) in [pair(first, second), pair(second, first)] {
            self.partners.entry(one).or_default().insert(other);
        }
        if overlap {
            self.overlapped.insert(pair(first.min(second), first.max(second)));
        } else {
            self.followed.insert(pair(first, second));
        }
    }

    pub(super) fn covers(&self, one: &str, other: &str) -> bool {
        self.partners.get(one).is_some_and(|partners| partners.contains(other))
    }

    /// The pairs of `kinds` that have not met, a kind with itself included.
    pub(super) fn uncovered(&self, kinds: &[&'static str]) -> Vec<(&'static str, &'static str)> {
        let all = kinds
            .iter()
            .enumerate()
            .flat_map(|(at, one)| kinds[at..].iter().map(move |other| (*one, *other)));
        all.filter(|(one, other)| !self.covers(one, other)).collect()
    }

    pub(super) fn overlaps(&self) -> usize {
        self.overlapped.len()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn operations_meet_by_overlap_or_direct_succession() {
        let during = |kind: &str, from, to| {
            (kind.to_owned(), Window { from: Duration::from_secs(from), to: Duration::from_secs(to) })
        };
        let mut pairs = Pairs::default();
        pairs.record(&[
            during("b", 1, 2),
            during("a", 0, 3),
            during("c", 4, 5),
            during("c", 6, 7),
            during("d", 8, 9),
        ]);
        assert!(pairs.overlapped.contains(&pair("a", "b")));
        assert!(pairs.followed.contains(&pair("a", "c")) && !pairs.followed.contains(&pair("c", "a")));
        let uncovered = [("a", "a"), ("a", "d"), ("b", "b"), ("b", "d"), ("d", "d")];
        assert_eq!(pairs.uncovered(&["a", "b", "c", "d"]), uncovered);
    }
}
