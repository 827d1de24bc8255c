//! Rules for what the replicas store: no corruption, and no more rows than `max_rows` allows.

use std::collections::BTreeSet;

use evershard_proto::role::ReplicaRole;

use crate::finding::{HAS, subject};
use crate::{Finding, Survey, Verdict, display_name};

/// A burst of new ids is evicted sooner.
const EXCESS_SECONDS_MIN: u64 = 60;

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let replicas = || survey.answers.values().flat_map(|node| &node.replicas);
    let mut findings = Vec::new();
    for (is_witness, what, remedy) in [
        (
            true,
            "a corrupt replica that only votes",
            "it is rebuilt once the other replicas are a majority; start them, or add a node and move the replica",
        ),
        (false, "corrupt rows in the only replica", "restore a checkpoint; the node's log names the file"),
    ] {
        let corrupt = replicas().filter(|it| !it.corruption.is_empty() && it.is_witness() == is_witness);
        let shards = Vec::from_iter(BTreeSet::from_iter(corrupt.map(|it| it.shard)));
        if !shards.is_empty() {
            findings.push(Finding::new(
                Verdict::Degraded,
                format!("{} {what}", subject("shard", &shards, HAS)),
                remedy,
            ));
        }
    }
    let counts = replicas().filter(|it| it.role() == ReplicaRole::Leader).flat_map(|it| &it.tables);
    let over =
        BTreeSet::from_iter(counts.filter(|it| it.excess_seconds >= EXCESS_SECONDS_MIN).map(|it| it.table));
    let tables = survey.routing.tables.iter().filter(|table| over.contains(&table.number));
    let names =
        Vec::from_iter(tables.filter_map(|table| Some(display_name(&table.definition.as_ref()?.name))));
    if !names.is_empty() {
        let text =
            format!("{} been over 10% above max_rows for more than a minute", subject("table", &names, HAS));
        let remedy =
            "admit fewer ids with filter_freq, raise max_rows, lower eviction_interval_ms or add nodes";
        findings.push(Finding::new(Verdict::Healthy, text, remedy));
    }
    findings
}
