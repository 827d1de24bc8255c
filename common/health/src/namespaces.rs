//! Rules for tables, quotas, checkpoints and the archive.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use evershard_proto::namespace::{self, Scope};
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::{BackupProblem, NamespaceUsage};

use crate::finding::{IS, subject};
use crate::{Finding, Survey, Verdict};

/// A stored table or job name as operators see it: `ads/items`, or `items` in the default namespace.
#[must_use]
pub fn display_name(stored: &str) -> String {
    match namespace::split(stored) {
        (namespace::DEFAULT, name) => name.to_owned(),
        (namespace, name) => format!("{namespace}/{name}"),
    }
}

/// The namespaces in order, each with the highest of the nodes' estimates, which is the first to refuse pushes.
#[must_use]
pub fn usage(survey: &Survey) -> Vec<NamespaceUsage> {
    let mut bytes: BTreeMap<&str, u64> = BTreeMap::new();
    for usage in survey.answers.values().flat_map(|status| &status.namespaces) {
        let highest = bytes.entry(&usage.name).or_default();
        *highest = usage.bytes.max(*highest);
    }
    let newest =
        survey.answers.values().max_by_key(|status| (!status.namespaces.is_empty(), status.meta_version));
    let mut all = newest.map(|status| status.namespaces.clone()).unwrap_or_default();
    for usage in &mut all {
        usage.bytes = bytes[usage.name.as_str()];
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    // Every node reports the same broken archive.
    let mut problems = BTreeMap::new();
    for problem in survey.answers.values().flat_map(|status| &status.backup_problems) {
        let subject = (problem.kind() != Kind::Archive).then_some((&problem.namespace, &problem.subject));
        problems.entry((problem.kind, subject)).or_insert(problem);
    }
    let remedy = "give a schedule --prune-archive and keep its cluster's targets readable, or run `evershardctl checkpoint \
                  prune --archive`. To keep only the log that running schedules need, run `evershardctl cluster \
                  schedule --archive-for schedules`";
    let excess =
        survey.answers.values().map(|status| status.archive_excess.clone()).find(|text| !text.is_empty());
    let others = problems
        .into_values()
        .map(backup)
        .chain(excess.map(|text| Finding::new(Verdict::Healthy, text, remedy)))
        .chain(missing_target(survey));
    missing_tables(survey).into_iter().chain(others).chain(usage(survey).iter().flat_map(quotas)).collect()
}

fn missing_target(survey: &Survey) -> Option<Finding> {
    let text = "the cluster has no checkpoint_target, so a run without checkpoints= has no recovery point";
    let remedy = "set it on every node to a directory or bucket that all of them reach, or to `none`";
    let is_missing = survey.answers.values().any(|status| status.lacks_checkpoint_target);
    is_missing.then(|| Finding::new(Verdict::Healthy, text.to_owned(), remedy))
}

fn missing_tables(survey: &Survey) -> Option<Finding> {
    let missing = survey.answers.values().flat_map(|status| &status.missing_tables);
    let names: BTreeSet<String> = missing.map(|table| display_name(&table.name)).collect();
    let tables = subject("table", &Vec::from_iter(&names), IS);
    let remedy = "wait a moment; if it stays, restore a checkpoint or drop the table";
    (!names.is_empty()).then(|| {
        Finding::new(
            Verdict::Unavailable,
            format!("{tables} missing on a shard after an unsafe recovery"),
            remedy,
        )
    })
}

fn backup(problem: &BackupProblem) -> Finding {
    let (subject, detail) = (namespace::split(&problem.subject).1, &problem.detail);
    let scope =
        problem.namespace.parse::<Scope>().ok().filter(|scope| !scope.is_all() && !scope.is_default());
    let place = scope.map(|scope| format!(" in namespace {scope}")).unwrap_or_default();
    let owner =
        if problem.namespace == "*" { "the cluster".to_owned() } else { format!("job {subject:?}{place}") };
    let (text, remedy) = match problem.kind() {
        Kind::Schedule => (
            format!("the last checkpoint of {owner} failed: {detail}"),
            "fix the cause; the schedule retries by itself",
        ),
        Kind::Prune => (
            format!("older checkpoints of {owner} are not removed: {detail}"),
            "fix the cause; the schedule prunes again after its next checkpoint",
        ),
        Kind::Paused => (
            format!("the checkpoint schedule of {owner} is paused: {detail}"),
            "give the schedule a target of its own, or turn it off",
        ),
        Kind::Recovery => (
            format!("the recovery points of {owner} cannot be updated: {detail}"),
            "check checkpoint_target's permissions and space on every node; the servers retry by themselves",
        ),
        Kind::Archive => (
            format!("the log cannot be archived: {detail}"),
            "check the archive's credentials, permissions and space on every node",
        ),
        Kind::StalledWorker => {
            (format!("checkpoint {subject:?}{place} waits for {detail}"), "resume or stop the worker")
        }
    };
    Finding::new(Verdict::Degraded, text, remedy)
}

fn quotas(usage: &NamespaceUsage) -> Vec<Finding> {
    let Some(quota) = &usage.quota else { return Vec::new() };
    let (name, mut found) = (&usage.name, Vec::new());
    if quota.bytes > 0 && usage.bytes >= quota.bytes - quota.bytes / 10 {
        let (verdict, state) = if usage.bytes >= quota.bytes {
            (Verdict::Degraded, "has reached")
        } else {
            (Verdict::Healthy, "is near")
        };
        let text = format!(
            "namespace {name} {state} its quota: {} of {}",
            ByteSize(usage.bytes),
            ByteSize(quota.bytes)
        );
        found.push(Finding::new(verdict, text, "remove rows or tables, or raise the quota"));
    }
    for (what, used, limit) in [("tables", usage.tables, quota.tables), ("jobs", usage.jobs, quota.jobs)] {
        if limit > 0 && used >= limit {
            let text = format!("namespace {name} cannot create more {what}: it has {used} of {limit}");
            found.push(Finding::new(Verdict::Healthy, text, "remove unused ones, or raise the quota"));
        }
    }
    found
}
