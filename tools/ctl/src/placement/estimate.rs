//! Estimates when a copy ends, from how fast its remaining bytes have recently decreased.

use std::collections::VecDeque;
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(15);
const WINDOW_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// Times and the bytes left, oldest first.
    samples: VecDeque<(Duration, u64)>,
}

impl Estimate {
    /// Takes a sample. Returns `None` while there are too few, or the bytes left do not decrease.
    pub(super) fn time_left(&mut self, now: Duration, bytes_left: u64) -> Option<Duration> {
        self.samples.retain(|(at, _)| now - *at <= WINDOW);
        self.samples.push_back((now, bytes_left));
        let (then, before) = *self.samples.front()?;
        let copied =
            before.checked_sub(bytes_left).filter(|copied| *copied > 0 && now - then >= WINDOW_MIN)?;
        let seconds = (now - then).as_secs_f64() * bytes_left as f64 / copied as f64;
        Some(Duration::from_secs(seconds.ceil() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_recent_rate() {
        let mut estimate = Estimate::default();
        let mut at = |second, left| Some(estimate.time_left(Duration::from_secs(second), left)?.as_secs());
        assert_eq!([at(0, 1000), at(1, 990), at(10, 900)], [None, None, Some(90)]);
        assert_eq!([at(20, 400), at(40, 500), at(45, 600)], [Some(8), None, None]);
    }
}
