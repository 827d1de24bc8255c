//! Rules for nodes, and for endpoints when none of them answers.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::certificates::{RENEW, has_expired};
use crate::finding::{HAS, IS, subject};
use crate::{Absence, Finding, Health, Survey, Verdict};

const CHECK_CREDENTIALS: &str = "check the token, the CA certificate and the nodes' TLS and access files";

/// The most important problem of a node. It serializes as a short label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum NodeProblem {
    /// New connections to it fail.
    #[serde(rename = "expired")]
    Expired,
    /// It accepts no connection.
    #[serde(rename = "down")]
    Down,
    /// It is frozen, overloaded or cut off.
    #[serde(rename = "no answer")]
    Silent,
    /// Another server has its address.
    #[serde(rename = "replaced")]
    Replaced,
    /// It and the caller do not accept each other's credentials.
    #[serde(rename = "denied")]
    Refused,
    /// Its disk does not respond.
    #[serde(rename = "disk stalled")]
    DiskStalled,
    /// Its disk is below the low-water mark.
    #[serde(rename = "disk low")]
    DiskLow,
    /// It cannot exchange full-size messages with another node.
    #[serde(rename = "bad link")]
    BadLink,
    /// For any other reason.
    #[serde(rename = "not ready")]
    NotReady,
}

impl NodeProblem {
    /// The verb, the rest of the sentence and the remedy.
    fn wording(self) -> ([&'static str; 2], &'static str, &'static str) {
        match self {
            Self::Expired => (HAS, "an expired certificate", RENEW),
            Self::Down => {
                (IS, "down", "restart the server, or add a node and run `evershardctl node remove`")
            }
            Self::Silent => {
                (IS, "not answering", "check the machine and the network; restart a frozen server")
            }
            Self::Replaced => (IS, "gone", "start the original server, or run `evershardctl node remove`"),
            Self::Refused => (["fails", "fail"], "authentication", CHECK_CREDENTIALS),
            Self::DiskStalled => (HAS, "a stalled disk", "check or replace the disk"),
            Self::DiskLow => (IS, "low on disk space", "free space, drop a table, remove rows or add a node"),
            Self::BadLink => (HAS, "a bad link", "check the network"),
            Self::NotReady => (IS, "not ready", "if this lasts, read the node's log"),
        }
    }
}

pub(crate) fn problems(survey: &Survey) -> BTreeMap<u64, NodeProblem> {
    survey.routing.nodes.iter().filter_map(|node| Some((node.id, problem(survey, node.id)?))).collect()
}

fn problem(survey: &Survey, node: u64) -> Option<NodeProblem> {
    let Some(status) = survey.answers.get(&node) else {
        return Some(match survey.absences.get(&node) {
            None | Some(Absence::Down(_)) => NodeProblem::Down,
            Some(Absence::Silent) => NodeProblem::Silent,
            Some(Absence::Expired) => NodeProblem::Expired,
            Some(Absence::Refused(_)) => NodeProblem::Refused,
            Some(Absence::Replaced(_)) => NodeProblem::Replaced,
        });
    };
    match &status.disk {
        _ if has_expired(status.certificate_expires_s, survey.now) => Some(NodeProblem::Expired),
        Some(disk) if disk.stalled => Some(NodeProblem::DiskStalled),
        Some(disk) if disk.low => Some(NodeProblem::DiskLow),
        _ => (!status.ready).then_some(NodeProblem::NotReady),
    }
}

fn detail(survey: &Survey, node: u64, problem: NodeProblem) -> Option<String> {
    match (survey.absences.get(&node), problem) {
        (Some(Absence::Refused(message)), _) => Some(message.clone()),
        (Some(Absence::Replaced(other)), _) => Some(format!("{other} answers at its address")),
        (_, NodeProblem::NotReady) => {
            Some(survey.answers.get(&node)?.not_ready.clone()).filter(|why| !why.is_empty())
        }
        _ => None,
    }
}

/// One finding for each selected kind of problem, with the details of its first node.
pub(crate) fn findings(
    survey: &Survey,
    problems: &BTreeMap<u64, NodeProblem>,
    select: fn(NodeProblem) -> bool,
) -> Vec<Finding> {
    let mut by_kind: BTreeMap<NodeProblem, Vec<u64>> = BTreeMap::new();
    for (node, problem) in problems.iter().filter(|(_, problem)| select(**problem)) {
        by_kind.entry(*problem).or_default().push(*node);
    }
    let describe = |(problem, nodes): (NodeProblem, Vec<u64>)| {
        let (verb, rest, remedy) = problem.wording();
        let detail = match detail(survey, nodes[0], problem) {
            Some(detail) if nodes.len() > 1 => format!(" (node {}: {detail})", nodes[0]),
            Some(detail) => format!(": {detail}"),
            None => String::new(),
        };
        let is_denied = problem == NodeProblem::Refused && survey.is_only_refused();
        let verdict = if is_denied { Verdict::Denied } else { Verdict::Degraded };
        Finding::new(verdict, format!("{} {rest}{detail}", subject("node", &nodes, verb)), remedy)
    };
    by_kind.into_iter().map(describe).collect()
}

/// The verdict when no endpoint gave a routing table, from the failure at each address.
#[must_use]
pub fn unreachable(failures: &BTreeMap<String, Absence>) -> Health {
    const CHECK_SERVERS: &str = "check the endpoints, and that the servers run and have formed a cluster";
    let is_refusal = |absence: &Absence| matches!(absence, Absence::Refused(_));
    // A server that refuses is running, so the other endpoints do not show an outage.
    let verdict = if failures.values().any(is_refusal) { Verdict::Denied } else { Verdict::Unavailable };
    let mut by_cause: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (address, absence) in failures {
        let cause = match absence {
            Absence::Refused(message) => (message.as_str(), CHECK_CREDENTIALS),
            Absence::Expired => ("the certificate has expired", RENEW),
            Absence::Silent => ("no answer in time", CHECK_SERVERS),
            Absence::Down(message) | Absence::Replaced(message) => (message.as_str(), CHECK_SERVERS),
        };
        by_cause.entry((!is_refusal(absence), cause)).or_default().push(address);
    }
    let findings = by_cause.into_iter().map(|((_, (cause, remedy)), addresses)| {
        Finding::new(verdict, format!("{}: {cause}", addresses.join(", ")), remedy)
    });
    Health::new(findings.collect())
}
