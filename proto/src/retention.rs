//! Compares the retention rules of two checkpoint schedules.

use crate::v1::JobDefinition;

impl JobDefinition {
    /// Whether its schedule may delete checkpoints or archived log that the schedule of `before` keeps.
    ///
    /// URLs do not count, and a schedule that is turned off keeps everything. Otherwise two changes could do what one may not.
    #[must_use]
    pub fn keeps_less_than(&self, before: &JobDefinition) -> bool {
        if before.checkpoints.is_none() {
            return false;
        }
        let trims = |job: &JobDefinition| job.retention.is_some_and(|rules| rules.prune_archive);
        let keeps_fewer = self.limits().is_some_and(|new| {
            before.limits().is_none_or(|old| new.iter().zip(old).any(|(new, old)| *new < old))
        });
        keeps_fewer || (trims(self) && !trims(before))
    }

    /// The last, hourly and daily checkpoints that stay. `None` if all do.
    fn limits(&self) -> Option<[u32; 3]> {
        let schedule = self.checkpoints.as_ref().filter(|schedule| !schedule.url.is_empty())?;
        let rules = self.retention.unwrap_or_default();
        Some([schedule.keep_last, rules.keep_hourly, rules.keep_daily]).filter(|limits| *limits != [0; 3])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{CheckpointSchedule, Retention};

    fn job(url: &str, keep_last: u32, keep_daily: u32) -> JobDefinition {
        JobDefinition {
            checkpoints: Some(CheckpointSchedule { url: url.into(), keep_last, ..Default::default() }),
            retention: Some(Retention { keep_daily, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn any_lower_limit_keeps_less() {
        assert!(job("a", 1, 0).keeps_less_than(&job("a", 10, 0)));
        assert!(job("a", 20, 0).keeps_less_than(&job("a", 10, 7)));
        assert!(job("a", 5, 0).keeps_less_than(&job("a", 0, 0)));
        assert!(
            job("a", 5, 0).keeps_less_than(&job("", 0, 0)),
            "it may have kept more before it was turned off"
        );
        assert!(!job("b", 10, 1).keeps_less_than(&job("a", 10, 0)));
        assert!(!job("a", 0, 0).keeps_less_than(&job("a", 10, 0)));
        assert!(!job("", 0, 0).keeps_less_than(&job("a", 10, 0)));
        assert!(!job("a", 1, 0).keeps_less_than(&JobDefinition::default()));
    }
}
