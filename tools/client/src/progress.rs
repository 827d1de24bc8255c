//! Tells a busy link from a dead node. Time limits count from the last progress, so a large transfer is neither resent nor failed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const ANSWERS_KEPT: usize = 256;

/// When one node last answered the requests up to a given one. Later requests do not count, so that other traffic cannot hide a
/// request which gets no answer.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    numbered: AtomicU64,
    /// Ascending in both.
    latest: Mutex<VecDeque<(u64, Instant)>>,
}

impl Answers {
    pub(crate) fn next_number(&self) -> u64 {
        self.numbered.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn record(&self, request: u64) {
        let mut latest = self.latest.lock();
        let earlier = latest.partition_point(|(number, _)| *number < request);
        latest.truncate(earlier);
        if earlier == ANSWERS_KEPT {
            latest.pop_front();
        }
        latest.push_back((request, Instant::now()));
    }

    pub(crate) fn last_before(&self, request: u64) -> Option<Instant> {
        self.latest.lock().iter().rfind(|(number, _)| *number < request).map(|(_, at)| *at)
    }
}

/// When a client's pushes last advanced, and when one last ran out of time.
#[derive(Debug, Default)]
pub(crate) struct PushProgress(Mutex<(Option<Instant>, Option<Instant>)>);

impl PushProgress {
    pub(crate) fn advance(&self) {
        self.0.lock().0 = Some(Instant::now());
    }

    pub(crate) fn fail(&self) {
        self.0.lock().1 = Some(Instant::now());
    }

    /// The deadline of a message that has waited for earlier ones. `limit` is the time that it was given. After a failure it
    /// stays as it is, because a large push would otherwise wait for a dead shard once for each window.
    pub(crate) fn extend(&self, deadline: Instant, limit: Duration) -> Instant {
        match *self.0.lock() {
            (Some(advanced), failed) if failed.is_none_or(|at| at + limit < deadline) => {
                deadline.max(advanced + limit)
            }
            _ => deadline,
        }
    }

    /// Waits for room in a window, and returns it with the extended deadline. `None` once that is over.
    pub(crate) async fn await_room(
        &self,
        (window, bytes): (&Arc<Semaphore>, u32),
        deadline: Instant,
        limit: Duration,
    ) -> Option<(OwnedSemaphorePermit, Instant)> {
        let (mut room, mut until) = (std::pin::pin!(window.clone().acquire_many_owned(bytes)), deadline);
        loop {
            let got = tokio::time::timeout_at(until.into(), &mut room).await;
            match (got, self.extend(deadline, limit)) {
                (Ok(permit), extended) => return Some((permit.ok()?, extended)),
                (Err(_), extended) if extended > until => until = extended,
                (Err(_), _) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_requests_count() {
        let answers = Answers::default();
        answers.record(5);
        let first = answers.last_before(6);
        answers.record(7);
        assert!(first.is_some() && answers.last_before(5).is_none() && answers.last_before(7) == first);
        answers.record(2);
        assert_eq!(answers.last_before(9), answers.last_before(3));
    }

    #[test]
    fn progress_extends_a_deadline_until_a_push_fails() {
        let (progress, limit) = (PushProgress::default(), Duration::from_secs(30));
        let deadline = Instant::now() + limit / 2;
        progress.advance();
        assert!(progress.extend(deadline, limit) >= deadline + limit / 2);
        progress.fail();
        progress.advance();
        assert_eq!(progress.extend(deadline, limit), deadline);
    }
}
