//! `evershardctl shard split SHARD`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::Placement;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::error::CtlError;
use crate::placement::goal::{Goal, Progress, Work, copy_of, shards};
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
The lower half keeps the shard's ID. Rerunning the command after the split has finished splits that half.

The upper half gets the lowest free ID, so a cancelled split can leave a gap. Clearing a table restarts a
running split, and a repair postpones it. Each node takes part in one split at a time, and fewer run if their
number times the number of sessions would exceed 4096.

Examples:
  evershardctl shard split 3
  evershardctl shard split 3 --cancel")]
pub(crate) struct SplitArgs {
    /// Shard ID.
    shard: u32,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn run(global: &Global, args: &SplitArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, format!("shard split {}", args.shard)).await?;
    let group = super::find(operation.routing(), args.shard)?.group;
    if args.flags.cancel {
        return operation.cancel(Change::CancelSplit(group)).await;
    }
    operation.start(Change::Split(group), &Split { group }, &args.flags).await
}

/// Two halves have replaced the group.
struct Split {
    group: u64,
}

impl Goal for Split {
    fn progress(&self, placement: &Placement) -> Progress {
        if let Some(split) = placement.splits.iter().find(|split| split.group == self.group) {
            let copy = copy_of(placement, self.group, 0);
            let bytes = copy.map_or(split.bytes, |copy| copy.bytes_left);
            let phase = copy.map(|copy| copy.phase.clone());
            Progress::Working(Work { unit: "split", left: 1, running: 1, bytes, phase })
        } else if shards(placement).any(|shard| shard.group == self.group) {
            Progress::Stuck("the split was cancelled or aborted")
        } else {
            Progress::Done
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use evershard_proto::v1::{Routing, ShardDescription, ShardSplit};

    use super::*;

    #[test]
    fn a_split_that_vanishes_while_its_group_serves_has_failed() {
        let progress = |serving: &[u64], splitting: &[u64]| {
            let shards = serving.iter().map(|&group| ShardDescription { group, ..Default::default() });
            let routing = Some(Routing { shards: shards.collect(), ..Default::default() });
            let splits = splitting.iter().map(|&group| ShardSplit { group, ..Default::default() }).collect();
            Split { group: 1 }.progress(&Placement { routing, splits, ..Default::default() })
        };
        assert_matches!(progress(&[1], &[1]), Progress::Working(_));
        assert_matches!(progress(&[2, 3], &[1]), Progress::Working(_));
        assert_matches!(progress(&[1], &[]), Progress::Stuck(_));
        assert_eq!(progress(&[2, 3], &[2]), Progress::Done);
    }
}
