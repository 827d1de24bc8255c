//! The point that a checkpoint is to be replayed to, as flags.

use clap::Args;
use evershard_proto::v1::replay_checkpoint_request::To;
use evershard_proto::v1::{ReplayToIndexes, ReplayToStep, ShardIndex};

/// A point behind a checkpoint, within what is archived (`evershard server --archive`).
#[derive(Debug, Clone, Default, Args)]
#[group(id = "point", multiple = false)]
pub(super) struct PointArgs {
    /// Replay until the job has this clock, which is not run.step. The tables of a synchronous job (staleness 0) are
    /// bit-exact, but a stepwise run's dense layers are not replayed: for that, use `run rewind`.
    #[arg(long, value_name = "JOB:CLOCK", value_parser = step)]
    to_step: Option<ReplayToStep>,
    /// Replay to a time, such as 2026-12-20T09:30:00Z or 2026-12-20T10:30:00+01:00, or Unix milliseconds.
    /// Incomplete synchronous steps are excluded.
    #[arg(long, value_name = "TIME", value_parser = time)]
    to_time: Option<u64>,
    /// Last log index to replay for each shard. Unlisted shards stay at the checkpoint.
    #[arg(long, value_name = "SHARD:INDEX", value_delimiter = ',', value_parser = shard_index)]
    to_index: Vec<ShardIndex>,
    /// Replay to the last time that every shard has archived (see `checkpoint reach`).
    #[arg(long)]
    pub(super) to_latest: bool,
}

impl PointArgs {
    /// The point; `None` when none was given, or only the archive can tell it.
    pub(super) fn to(&self) -> Option<To> {
        if let Some(step) = &self.to_step {
            return Some(To::Step(step.clone()));
        }
        if let Some(time_ms) = self.to_time {
            return Some(To::TimeMs(time_ms));
        }
        let shards = self.to_index.clone();
        (!shards.is_empty()).then_some(To::Indexes(ReplayToIndexes { shards }))
    }
}

fn step(text: &str) -> Result<ReplayToStep, String> {
    // A job's name may have colons.
    let (job, steps) = text.rsplit_once(':').ok_or_else(|| format!("{text:?} is not JOB:STEPS"))?;
    let steps = steps.parse().map_err(|_| format!("{steps:?} is not a number of steps"))?;
    if job.is_empty() {
        Err("the job has no name".into())
    } else {
        Ok(ReplayToStep { job: job.into(), steps })
    }
}

fn shard_index(text: &str) -> Result<ShardIndex, String> {
    let parsed = text.split_once(':').and_then(|(shard, index)| {
        Some(ShardIndex { shard: shard.trim().parse().ok()?, index: index.trim().parse().ok()? })
    });
    parsed.ok_or_else(|| format!("{text:?} is not SHARD:INDEX"))
}

/// Milliseconds since 1970, of such a number or of a time as RFC 3339 has it.
fn time(text: &str) -> Result<u64, String> {
    if let Ok(millis) = text.parse() {
        return Ok(millis);
    }
    let time = chrono::DateTime::parse_from_rfc3339(text).ok();
    time.and_then(|time| time.timestamp_millis().try_into().ok()).ok_or_else(|| {
        format!("{text:?} is neither a time like 2026-12-20T09:30:00Z nor milliseconds since 1970")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_they_are_written() {
        let good = [
            ("1766222400000", 1_766_222_400_000),
            ("1970-01-01T00:00:00Z", 0),
            ("2000-02-29T00:00:00Z", 951_782_400_000),
            ("2026-12-02 00:00:00Z", 1_796_169_600_000),
            ("2026-12-02T01:30:00.25+01:30", 1_796_169_600_250),
            ("2026-12-01T22:00:00.1234-02:00", 1_796_169_600_123),
        ];
        for (text, millis) in good {
            assert_eq!(time(text), Ok(millis), "{text}");
        }
        let bad = [
            "",
            "yesterday",
            "2026-02-30T00:00:00Z",
            "2026-12-02T00:00:00",
            "2026-12-02T24:00:00Z",
            "2026-12-02",
            "2026-12-02T00:00:00.Z",
            "2026-12-02T00:00:00+1",
            "2026-1-02T00:00:00ZZ",
            "-5",
        ];
        for text in bad {
            assert!(time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn steps_and_indexes_are_pairs() {
        assert_eq!(step("a:b:12"), Ok(ReplayToStep { job: "a:b".into(), steps: 12 }));
        assert!(step("ml").is_err() && step(":3").is_err() && step("ml:x").is_err());
        assert_eq!(shard_index("3:40"), Ok(ShardIndex { shard: 3, index: 40 }));
        assert!(shard_index("3").is_err() && shard_index("x:1").is_err());
    }
}
