//! How far a job is behind its stream.

use crate::v1::{JobDescription, StreamPartition};

impl StreamPartition {
    /// Offsets that are not trained yet.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.end.saturating_sub(self.offset)
    }
}

impl JobDescription {
    /// The lag of all partitions. `None` for a job without a stream.
    #[must_use]
    pub fn stream_lag(&self) -> Option<u64> {
        self.stream.iter().map(StreamPartition::lag).reduce(u64::saturating_add)
    }
}
