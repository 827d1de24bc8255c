//! Which point a request means, and what the checkpoint of it is called.

use std::collections::BTreeMap;

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_node::error::RequestError;
use evershard_proto::v1::replay_checkpoint_request::To;
use evershard_proto::v1::{ErrorKind, ReplayCheckpointRequest};

/// What a checkpoint is to be replayed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The end of a job's step.
    Step { job: String, steps: u64 },
    /// A time, in milliseconds since 1970.
    Time(u64),
    /// By shard, its last entry.
    Indexes(BTreeMap<u32, u64>),
}

fn invalid(what: impl Into<String>) -> RequestError {
    RequestError::new(ErrorKind::Invalid, what)
}

impl Wanted {
    /// Reads a request, and holds it to the checkpoint.
    ///
    /// # Errors
    /// INVALID: it names no point, or one that is before the checkpoint.
    pub(super) fn of(request: &ReplayCheckpointRequest, content: &Content) -> Result<Self, RequestError> {
        let name = &content.name;
        match &request.to {
            Some(To::Step(step)) => {
                let known = content.jobs.iter().find(|job| job.name == step.job);
                if let Some(known) = known.filter(|known| known.step > step.steps) {
                    let what = format!(
                        "checkpoint {name} has step {} of job {:?} already: take an earlier one to reach \
                         step {}",
                        known.step, step.job, step.steps
                    );
                    return Err(invalid(what));
                }
                Ok(Wanted::Step { job: step.job.clone(), steps: step.steps })
            }
            Some(To::TimeMs(0)) | None => {
                Err(invalid("a replay needs a target: --to-step, --to-time or --to-index"))
            }
            Some(To::TimeMs(time_ms)) => Ok(Wanted::Time(*time_ms)),
            Some(To::Indexes(indexes)) => {
                let mut wanted = BTreeMap::new();
                for at in &indexes.shards {
                    let shard = content.shards.iter().find(|shard| shard.shard == at.shard);
                    let shard = shard
                        .ok_or_else(|| invalid(format!("checkpoint {name} has no shard {}", at.shard)))?;
                    if at.index < shard.cut {
                        let (shard, cut) = (at.shard, shard.cut);
                        let what = format!(
                            "checkpoint {name} has entry {cut} of shard {shard} already: take an earlier \
                             one to reach {}",
                            at.index
                        );
                        return Err(invalid(what));
                    }
                    wanted.insert(at.shard, at.index);
                }
                if wanted.is_empty() {
                    return Err(invalid("--to-index needs at least one SHARD:INDEX"));
                }
                Ok(Wanted::Indexes(wanted))
            }
        }
    }

    /// As `evershardctl` is told it.
    pub(super) fn in_words(&self) -> String {
        match self {
            Wanted::Step { job, steps } => format!("{job}:{steps}"),
            Wanted::Time(time_ms) => time_ms.to_string(),
            Wanted::Indexes(indexes) => {
                let all: Vec<String> =
                    indexes.iter().map(|(shard, index)| format!("{shard}:{index}")).collect();
                all.join(",")
            }
        }
    }

    /// What the new checkpoint is called, when nobody says.
    ///
    /// # Errors
    /// INVALID: it would be too long.
    pub(super) fn name_after(&self, name: &CheckpointName) -> Result<CheckpointName, RequestError> {
        let fits = |c: char| if matches!(c, 'a'..='z' | '0'..='9' | '.' | '_') { c } else { '-' };
        let point: String = self.in_words().to_ascii_lowercase().chars().map(fits).collect();
        let text = format!("{name}-at-{point}");
        text.parse().map_err(|_| {
            invalid(format!("{text:?} is too long for a checkpoint's name: choose a name with --as"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_names_its_checkpoint() {
        let name: CheckpointName = "day-1".parse().expect("a name");
        let named = |wanted: Wanted| wanted.name_after(&name).map(|name| name.to_string());
        let step = |job: &str| Wanted::Step { job: job.into(), steps: 1200 };
        assert_eq!(named(step("ml")).expect("fits"), "day-1-at-ml-1200");
        assert_eq!(named(step("Söme Job")).expect("fits"), "day-1-at-s-me-job-1200");
        assert_eq!(named(Wanted::Time(5)).expect("fits"), "day-1-at-5");
        assert_eq!(named(Wanted::Indexes([(0, 7), (3, 9)].into())).expect("fits"), "day-1-at-0-7-3-9");
        let error = named(step(&"x".repeat(60))).expect_err("too long");
        assert!(error.to_string().contains("too long"), "{error}");
    }
}
