//! How far a job is behind its stream.

use crate::v1::{JobDescription, StreamPartition};

impl StreamPartition {
    /// The number of offsets that have not been trained yet.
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

    /// For each rank, the lag that its worker could train now, which excludes its `held_back`. Empty without
    /// a stream.
    #[must_use]
    pub fn ready_lags(&self) -> Vec<u64> {
        if self.stream.is_empty() {
            return Vec::new();
        }
        let mut lags = vec![0_u64; self.workers.len()];
        for partition in &self.stream {
            if let Some(lag) = partition.rank.and_then(|rank| lags.get_mut(rank as usize)) {
                *lag = lag.saturating_add(partition.lag());
            }
        }
        lags.iter().zip(&self.workers).map(|(lag, worker)| lag.saturating_sub(worker.held_back)).collect()
    }

    /// The lag that the whole job could train now, including unleased partitions. The stream is idle if this
    /// is 0.
    #[must_use]
    pub fn ready_lag(&self) -> Option<u64> {
        let unheld = self.stream.iter().filter(|partition| partition.rank.is_none());
        unheld.map(StreamPartition::lag).chain(self.ready_lags()).reduce(u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::WorkerDescription;

    #[test]
    fn a_worker_holds_back_only_its_own_lag() {
        let partition = |rank, end| StreamPartition { rank, offset: 10, end, ..Default::default() };
        let mut job = JobDescription {
            workers: [7, 1, 0].map(|held_back| WorkerDescription { held_back, ..Default::default() }).into(),
            ..Default::default()
        };
        assert_eq!((job.ready_lag(), job.ready_lags()), (None, vec![]));
        job.stream =
            vec![partition(Some(0), 12), partition(Some(1), 13), partition(Some(1), 11), partition(None, 15)];
        assert_eq!((job.stream_lag(), job.ready_lag(), job.ready_lags()), (Some(11), Some(8), vec![0, 3, 0]));
    }
}
