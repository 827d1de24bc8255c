//! The rule for moves, repairs, splits and drains: each must make progress.

use evershard_proto::v1::StalledChange;

use crate::{Finding, Survey, Verdict, meta_leader};

/// One broken node can stall hundreds of moves.
const LISTED_MAX: usize = 3;
const REMEDY: &str =
    "check the logs of the nodes involved; `evershardctl cluster rebalance --dry-run` lists all changes";

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let leader = meta_leader(&survey.answers).and_then(|node| survey.answers.get(&node));
    let stalled = leader.map_or(&[][..], |status| &status.stalled_changes);
    let describe = |StalledChange { subject, detail, stalled_ms }: &StalledChange| {
        format!("{subject} has made no progress for {} s: {detail}", stalled_ms / 1000)
    };
    let rest = stalled.len().saturating_sub(LISTED_MAX);
    let more = (rest > 0).then(|| format!("{rest} more changes of the placement make no progress"));
    let texts = stalled.iter().take(LISTED_MAX).map(describe).chain(more);
    texts.map(|text| Finding::new(Verdict::Degraded, text, REMEDY)).collect()
}
