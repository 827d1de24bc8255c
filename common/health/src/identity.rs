//! Rules for servers that are not the nodes that their peers remember.

use std::collections::BTreeMap;

use evershard_proto::v1::IdentityProblem;
use evershard_proto::v1::identity_problem::Kind;

use crate::finding::{Finding, Verdict};
use crate::survey::Survey;

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let reported = survey.answers.values().flat_map(|status| &status.identity_problems);
    let distinct: BTreeMap<_, _> = reported.map(|problem| ((problem.node, problem.kind), problem)).collect();
    distinct.into_values().map(finding).collect()
}

fn finding(problem: &IdentityProblem) -> Finding {
    let IdentityProblem { node, address, sole_replicas, .. } = problem;
    let rolled_back = format!("the disk of node {node} at {address} was rolled back");
    match problem.kind() {
        Kind::Copy => Finding::new(
            Verdict::Degraded,
            format!("a copy of node {node} at {address} was refused, because the original is running"),
            "stop the copy; for a staging cluster, run `evershard-doctor clone` on its data first",
        ),
        Kind::RolledBack if *sole_replicas > 0 => Finding::new(
            Verdict::Degraded,
            format!("{rolled_back}: {sole_replicas} shard(s) without another replica may have lost pushes"),
            "restore a checkpoint, so that all shards are of one moment",
        ),
        Kind::RolledBack => Finding::new(
            Verdict::Healthy,
            format!("{rolled_back}; its replicas are rebuilt from its peers"),
            "unless a snapshot was restored, check that the disk keeps what it has synced",
        ),
        Kind::Diverged => Finding::new(
            Verdict::Degraded,
            format!("{rolled_back}, and the node is refused: no intact majority is left to rebuild it"),
            "choose the history to keep: see docs/operations/disaster-recovery.md",
        ),
    }
}
