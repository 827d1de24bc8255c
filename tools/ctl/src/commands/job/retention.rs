//! The options of `job schedule` and `cluster schedule` that say what is kept.

use clap::{ArgGroup, Args, value_parser};
use evershard_proto::v1::Retention;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("keep").multiple(true).requires("to").conflicts_with("off"))]
pub(crate) struct RetentionArgs {
    /// Keep the newest N checkpoints from this schedule [default: keep all, unless another rule is given].
    #[arg(long, value_name = "N", group = "keep", value_parser = value_parser!(u32).range(1..))]
    pub(crate) keep_last: Option<u32>,
    /// Keep the newest checkpoint in each of the last N hours (UTC) that have one.
    #[arg(long, value_name = "N", group = "keep", value_parser = value_parser!(u32).range(1..))]
    keep_hourly: Option<u32>,
    /// Keep the newest checkpoint in each of the last N days (UTC) that have one.
    #[arg(long, value_name = "N", group = "keep", value_parser = value_parser!(u32).range(1..))]
    keep_daily: Option<u32>,
    /// Also remove the archived log that no checkpoint at any of the cluster's targets needs.
    #[arg(long, requires = "keep")]
    prune_archive: bool,
}

impl RetentionArgs {
    /// `None` without any rule beyond `--keep-last`.
    pub(crate) fn rules(&self) -> Option<Retention> {
        let (keep_hourly, keep_daily) = (self.keep_hourly.unwrap_or(0), self.keep_daily.unwrap_or(0));
        let rules = Retention { keep_hourly, keep_daily, prune_archive: self.prune_archive };
        (rules != Retention::default()).then_some(rules)
    }
}
