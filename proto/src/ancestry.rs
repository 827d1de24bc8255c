//! Tells whether a state descends from an earlier event.
//!
//! A log counts some of its events, and records a random id for each process or term that added them. After a rollback
//! the counts recur with another id:
//!
//! ```text
//! A:1 - A:2 - A:3 - A:4      abandoned
//!          \- B:3 - B:4      its ancestry is [A:2, B:4]
//! ```

use crate::v1::{Ancestry, HistoryPoint};

/// Older histories are forgotten.
const HISTORIES_MAX: usize = 64;

/// How an event relates to a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The state descends from it.
    Ancestor,
    /// Another event has its count.
    Abandoned,
    /// The state has not reached its count: it lags, or was rolled back.
    Ahead,
    /// It is too old to tell.
    Forgotten,
}

impl Ancestry {
    /// The latest event.
    #[must_use]
    pub fn latest(&self) -> Option<HistoryPoint> {
        self.ends.last().copied()
    }

    /// How many events there were.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.latest().map_or(self.forgotten, |point| point.count)
    }

    /// Adds an event of this history.
    pub fn record(&mut self, history: u64) {
        let count = self.count().saturating_add(1);
        self.ends.pop_if(|last| last.history == history);
        self.ends.push(HistoryPoint { history, count });
        if self.ends.len() > HISTORIES_MAX {
            self.forgotten = self.ends.remove(0).count;
        }
    }

    /// Looks an event up.
    #[must_use]
    pub fn relation(&self, point: HistoryPoint) -> Relation {
        match self.ends.iter().find(|end| end.count >= point.count) {
            _ if point.count <= self.forgotten => Relation::Forgotten,
            Some(end) if end.history == point.history => Relation::Ancestor,
            Some(_) => Relation::Abandoned,
            None => Relation::Ahead,
        }
    }

    /// Whether the state provably descends from the event.
    #[must_use]
    pub fn contains(&self, point: HistoryPoint) -> bool {
        self.relation(point) == Relation::Ancestor
    }
}

impl HistoryPoint {
    /// The value of [`crate::HISTORY_METADATA`].
    #[must_use]
    pub fn to_text(self) -> String {
        format!("{}:{}", self.history, self.count)
    }

    /// Reads [`Self::to_text`].
    #[must_use]
    pub fn from_text(text: &str) -> Option<Self> {
        let (history, count) = text.split_once(':')?;
        Some(HistoryPoint { history: history.parse().ok()?, count: count.parse().ok()? })
    }
}

/// The groups of one cluster have their numbers in one block of this size.
pub const GROUP_BLOCK: u64 = 10_000_000;

/// Names a cluster, given the groups of its shards. The setting `cluster_id` can give two clusters one id, but each draws a
/// random block of group numbers when it is formed.
pub fn origin(cluster_id: &str, groups: impl Iterator<Item = u64>) -> String {
    format!("{cluster_id}/{}", groups.min().unwrap_or(0) / GROUP_BLOCK)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn extend(ancestry: &mut Ancestry, histories: &[u64]) -> Vec<HistoryPoint> {
        let record = |history: &u64| {
            ancestry.record(*history);
            ancestry.latest().expect("recorded")
        };
        histories.iter().map(record).collect()
    }

    proptest! {
        #[test]
        fn only_events_before_the_rollback_are_ancestors(
            shared in prop::collection::vec(0..3_u64, 0..100),
            lost in prop::collection::vec(0..5_u64, 1..20),
            later in prop::collection::vec(5..8_u64, 0..30),
        ) {
            let mut ancestry = Ancestry::default();
            let mut kept = extend(&mut ancestry, &shared);
            let lost = extend(&mut ancestry.clone(), &lost);
            kept.extend(extend(&mut ancestry, &later));
            prop_assert!(ancestry.ends.len() <= HISTORIES_MAX);
            prop_assert!(kept.iter().rev().take(HISTORIES_MAX).all(|point| ancestry.contains(*point)));
            for point in kept {
                prop_assert!(matches!(ancestry.relation(point), Relation::Ancestor | Relation::Forgotten));
                prop_assert_eq!(HistoryPoint::from_text(&point.to_text()), Some(point));
            }
            for point in lost {
                prop_assert!(matches!(ancestry.relation(point), Relation::Abandoned | Relation::Ahead));
            }
        }
    }
}
