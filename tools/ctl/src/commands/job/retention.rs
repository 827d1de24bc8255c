//! The options of `job schedule` and `cluster schedule` that say what is kept.

use clap::{ArgGroup, Args, value_parser};
use evershard_proto::v1::{JobDefinition, Retention};

use crate::confirm::confirm;
use crate::error::CtlError;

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
    /// Skip the confirmation prompt, which rules that keep fewer checkpoints than before need.
    #[arg(long)]
    yes: bool,
}

impl RetentionArgs {
    /// Asks before `new` deletes what the schedule has kept so far.
    pub(crate) fn confirm(&self, new: &JobDefinition, before: &JobDefinition) -> Result<(), CtlError> {
        if self.yes || !new.keeps_less_than(before) {
            return Ok(());
        }
        eprintln!(
            "these rules keep less than the present ones, so the schedule will delete existing checkpoints"
        );
        confirm("change the schedule?")
    }

    /// `None` without any rule beyond `--keep-last`.
    pub(crate) fn rules(&self) -> Option<Retention> {
        let (keep_hourly, keep_daily) = (self.keep_hourly.unwrap_or(0), self.keep_daily.unwrap_or(0));
        let rules = Retention { keep_hourly, keep_daily, prune_archive: self.prune_archive };
        (rules != Retention::default()).then_some(rules)
    }
}
