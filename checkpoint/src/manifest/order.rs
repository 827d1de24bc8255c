//! Which of two checkpoints has the newer training state. Following, pruning, listing and the choice of a parent all use this.

use evershard_proto::cluster_version::CLUSTER_VERSION_RUNS;

use serde::Deserialize;

use super::Content;

/// In the metadata of a checkpoint that was replayed: when the one was made that it goes back to, in milliseconds since 1970. Its own time
/// is that of the replay, long after its point.
pub const REPLAYED_SINCE: &str = "replayed.since";

/// A higher one is newer. Of two checkpoints with the same state, the original is above its replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// See [`Content::state_ms`].
    pub state_ms: u64,
    is_original: bool,
    created_ms: u64,
}

impl Rank {
    pub(crate) const MAX: Rank = Rank { state_ms: u64::MAX, is_original: true, created_ms: u64::MAX };

    /// The highest rank of a checkpoint that was created at this time.
    #[must_use]
    pub fn at_most(created_ms: u64) -> Self {
        Rank { state_ms: created_ms, is_original: true, created_ms }
    }
}

impl Content {
    /// Its place among the checkpoints of its target.
    #[must_use]
    pub fn rank(&self) -> Rank {
        let since = self.metadata.get(REPLAYED_SINCE);
        let state_ms = match (self.state_ms, since) {
            (0, None) => self.created_ms,
            // Older releases did not record a replay's point. It is after the checkpoint that the replay began with.
            (0, Some(since)) => since.parse().unwrap_or(0_u64).saturating_add(1).min(self.created_ms),
            (state_ms, _) => state_ms,
        };
        Rank { state_ms, is_original: since.is_none(), created_ms: self.created_ms }
    }

    /// Whether its jobs record their latest restore. Older manifests have 0 there.
    #[must_use]
    pub fn records_restores(&self) -> bool {
        self.cluster_version >= CLUSTER_VERSION_RUNS
    }

    /// Whether a replay has made it.
    #[must_use]
    pub fn is_replayed(&self) -> bool {
        self.metadata.contains_key(REPLAYED_SINCE)
    }

    /// The wall-clock time of its state, in milliseconds since 1970. Only for calendars.
    #[must_use]
    pub fn date_ms(&self) -> u64 {
        // After a checkpoint with a clock that was ahead, `state_ms` stays ahead.
        self.history.map_or(self.rank().state_ms.min(self.created_ms), |history| history.date_ms)
    }

    /// Whether it follows a checkpoint that appeared while it was written, or after the one that it was replayed from.
    pub(crate) fn is_after(&self, other: &Content) -> bool {
        if self.log_name() == other.log_name() {
            self.log_position() > other.log_position()
        } else {
            !self.is_replayed()
        }
    }

    /// Sets its date, and a `state_ms` between those of its neighbours.
    pub(crate) fn place(&mut self, date_ms: u64, (before, after): (u64, u64)) {
        /// Leaves room for replayed checkpoints.
        const GAP: u64 = 16;
        let gap = (after.saturating_sub(before) / 2).min(GAP);
        let fits = before < date_ms && date_ms < after;
        self.state_ms =
            if fits { date_ms } else { date_ms.min(after - gap).max(before.saturating_add(gap.max(1))) };
        if let Some(history) = &mut self.history {
            history.date_ms = date_ms;
        }
    }

    /// Grows with the history of a cluster: splits and full restores create groups with higher numbers.
    fn log_position(&self) -> (u64, Option<u64>, u128, u128) {
        let groups = || self.shards.iter().map(|shard| shard.group);
        let cuts = self.shards.iter().map(|shard| u128::from(shard.cut));
        (self.recovery_epoch, groups().max(), groups().map(u128::from).sum(), cuts.sum())
    }
}

/// The first fields of a manifest. No checksum covers them until the rest is read.
#[derive(Debug, Deserialize)]
pub(crate) struct Start {
    created_ms: u64,
    #[serde(default)]
    state_ms: u64,
    pub(crate) cluster: String,
}

impl Start {
    /// They are within this many bytes.
    pub(crate) const BYTES: u64 = 512;

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(bytes);
        let (fields, _) = text.split_once(r#""content":"#)?.1.split_once(r#","cluster_version":"#)?;
        serde_json::from_str(&format!("{fields}}}")).ok()
    }

    pub(crate) fn rank_at_most(&self) -> Rank {
        let state_ms = if self.state_ms == 0 { self.created_ms } else { self.state_ms };
        Rank { state_ms, ..Rank::at_most(self.created_ms) }
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use proptest::prelude::*;

    use super::*;
    use crate::manifest::{encode, sample};

    #[test]
    fn the_log_overrules_a_wrong_clock() {
        let placed = |date_ms, between| {
            let mut content = Content { history: Some(Default::default()), ..sample() };
            content.place(date_ms, between);
            assert_eq!(content.date_ms(), date_ms);
            content.state_ms
        };
        assert_eq!([2000, 500].map(|date| placed(date, (1000, u64::MAX))), [2000, 1016]);
        assert_eq!([500, 1010, 2000].map(|date| placed(date, (1000, 1016))), [1008, 1010, 1008]);

        let mut later = sample();
        later.shards[0].cut += 1;
        assert!(later.is_after(&sample()) && !sample().is_after(&later));
        assert!(Content { cluster: "another".into(), ..sample() }.is_after(&later));
    }

    #[test]
    fn the_start_of_a_manifest_has_its_rank() {
        let name = "n".repeat(63).parse().unwrap();
        let content = Content { name, state_ms: u64::MAX, cluster: "c".repeat(36), ..sample() };
        let start = Start::parse(&encode(&content).unwrap()[..Start::BYTES as usize]).unwrap();
        assert_eq!((start.rank_at_most(), start.cluster), (content.rank(), content.cluster));
    }

    proptest! {
        #[test]
        fn fuzz_manifest_start(bytes in bytes_or_damaged(Just(encode(&sample()).unwrap()))) {
            if let Some(start) = Start::parse(&bytes) {
                prop_assert!(start.cluster.len() <= 3 * bytes.len());
            }
        }
    }
}
