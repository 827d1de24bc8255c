//! The health of a cluster, as a pure function of its routing table and its nodes' statuses.
//!
//! `evershardctl`, the dashboard and the gauges each fill a [`Survey`] and pass it to [`judge`].

mod certificates;
mod changes;
mod finding;
mod groups;
mod history;
mod identity;
mod jobs;
mod launch;
mod links;
mod namespaces;
mod nodes;
mod stores;
mod survey;

use std::collections::BTreeMap;

pub use certificates::has_expired;
pub use finding::{Finding, Health, Verdict};
pub use groups::{GroupHealth, META_GROUP, META_REPLICAS_MAX};
pub use history::{HistoryView, PositionView, Start};
pub use launch::LaunchView;
pub use links::{LinkFault, link_faults};
pub use namespaces::{display_name, usage};
pub use nodes::{NodeProblem, unreachable};
pub use survey::{Absence, MetaEvidence, Survey, claimed_leader, meta_leader};

/// The verdict, and the state of the parts that it rests on.
#[derive(Debug, Clone)]
pub struct Report {
    /// The verdict and its reasons.
    pub health: Health,
    /// By group number, including the meta group.
    pub groups: BTreeMap<u64, GroupHealth>,
    /// By node. Healthy nodes are absent.
    pub nodes: BTreeMap<u64, NodeProblem>,
}

/// Applies all rules. Causes come before their effects, and warnings come last.
#[must_use]
pub fn judge(survey: &Survey) -> Report {
    let (mut nodes, groups) = (nodes::problems(survey), groups::judge(survey));
    let mut findings = nodes::findings(survey, &nodes, |problem| problem != NodeProblem::NotReady);
    // An expired certificate explains the links of its node.
    let valid =
        survey.answers.values().filter(|status| nodes.get(&status.node) != Some(&NodeProblem::Expired));
    let faults = link_faults(valid);
    for fault in &faults {
        findings.push(fault.finding());
        let is_end = |node: &u64| *node == fault.node || fault.peers.contains(node);
        nodes.retain(|node, problem| *problem != NodeProblem::NotReady || !is_end(node));
    }
    for node in faults.iter().flat_map(LinkFault::suspects) {
        nodes.entry(node).or_insert(NodeProblem::BadLink);
    }
    // The replicas on a node that refuses to answer may well be running.
    if !survey.is_only_refused() {
        let has_cause = !findings.is_empty();
        findings.extend(groups::findings(survey, &groups, has_cause));
    }
    findings.extend(nodes::findings(survey, &nodes, |problem| problem == NodeProblem::NotReady));
    findings.extend(stores::findings(survey));
    findings.extend(changes::findings(survey));
    findings.extend(identity::findings(survey));
    findings.extend(links::relay_findings(&survey.answers));
    findings.extend(namespaces::findings(survey));
    findings.extend(jobs::findings(survey));
    findings.extend(certificates::findings(survey));
    Report { health: Health::new(findings), groups, nodes }
}
