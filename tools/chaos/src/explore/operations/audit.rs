//! The checks that end every history, once its faults and operations are over.

use std::collections::BTreeSet;
use std::time::Duration;

use evershard::ScanOptions;
use evershard_proto::namespace::DEFAULT;

use super::jobs::{self, Job, Plan};
use super::placement::await_placement;
use super::tables::{self, Reading};
use super::tenants;
use crate::checks::{Checks, Promise, Verdict, check_replicas};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::Contents;
use crate::explore::placement::is_settled;
use crate::explore::turn::Turn;

/// A replica of a replaced group waits this long for the end of the group's archive.
const ARCHIVE_WAIT: Duration = Duration::from_mins(2);
/// `health` reports a refused server for this long.
const COPY_REPORTED_FOR: Duration = Duration::from_mins(1);

/// All servers are ready, no placement work is left, all replicas are current and vote, and `evershardctl health` agrees.
pub(crate) async fn health(turn: &Turn<'_>) -> Outcome<bool> {
    let (world, since) = (turn.world, turn.world.now());
    let is_current = async || {
        let look = turn.look_while_refilling().await;
        look.is_ready(world.cluster.nodes().len())?;
        look.has_applied(&look.committed()?)
            .or_else(|lag| (world.watch.borrow().synced > since).then_some(()).ok_or(lag))
    };
    loop {
        turn.until(is_current).await;
        let replicas = await_placement(turn, "placement work to end", is_settled).await.replicas;
        if let Err(missing) = world.look().await.has_all_voters(replicas as usize) {
            turn.wait_for(missing).await;
            continue;
        }
        let reply = world.ctl(&["health", "--output=json"]).await?;
        let had_copy = world.watch.borrow().last_copy.is_some_and(|at| world.now() < at + COPY_REPORTED_FOR);
        if reply.is_success() || reports_only_expected(&reply.stdout, had_copy) {
            return Ok(true);
        }
        turn.wait_for(format_args!("health: {}", reply.text())).await;
    }
}

/// A job that was restored from another cluster has a paused schedule, also after a rollback has ended its operation.
fn reports_only_expected(health: &str, had_copy: bool) -> bool {
    let health: serde_json::Value = serde_json::from_str(health).unwrap_or_default();
    let is_refusal =
        |reason: &str| reason.starts_with("a copy of node") || reason.contains("the node is refused");
    let is_expected = |reason: &str| {
        (had_copy && is_refusal(reason))
            || reason.contains("paused: the job was restored from another cluster")
    };
    let reasons = health["reasons"].as_array();
    reasons.is_some_and(|reasons| {
        !reasons.is_empty() && reasons.iter().all(|it| it.as_str().is_some_and(is_expected))
    })
}

/// A cluster that reports healthy serves every table that it lists. Returns the namespaces other than the default one.
pub(super) async fn expect_served(turn: &Turn<'_>) -> Outcome<Vec<String>> {
    health(turn).await?;
    let mut namespaces = turn.until(async || turn.world.cluster.namespaces().await).await;
    for namespace in &namespaces {
        let client = turn.world.connect_to(namespace).await?;
        let listed = async || Ok::<_, evershard::Error>(client.routing().await?.tables);
        for table in listed().await? {
            let Some(definition) = table.definition.as_ref().filter(|it| it.tensor.is_none()) else {
                continue;
            };
            let counted = async { client.table(&definition.name).await?.size(ScanOptions::default()).await };
            if let Err(error) = counted.await
                && listed().await?.contains(&table)
            {
                let what = format_args!("the cluster is healthy and lists it in {namespace}, but: {error}");
                return Err(Stop::wrong(&definition.name, what));
            }
        }
    }
    namespaces.retain(|namespace| namespace != DEFAULT);
    Ok(namespaces)
}

/// Without clients, no scan, hold or unlisted replica is left, and no session once its lease is over.
pub(crate) async fn leftovers(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    world.tenants.borrow_mut().retire();
    world.client().close().await;
    world.handles.take();
    world.cached_rows.take();
    let excused_until = world.now() + if world.setup.archive { ARCHIVE_WAIT } else { Duration::ZERO };
    while let Err(stray) = world.look().await.has_no_stray_replica() {
        turn.wait_for(stray).await;
        if world.now() < excused_until {
            turn.progress();
        }
    }
    let has_short_leases =
        world.setup.server_args.iter().any(|flag| flag.starts_with("--session-lease-seconds"));
    let gauges = ["evershard_scans_running", "evershard_checkpoint_holds", "evershard_sessions"];
    for gauge in &gauges[..if has_short_leases { 3 } else { 2 }] {
        for node in world.cluster.nodes() {
            loop {
                match world.cluster.counter(node, gauge).await {
                    Some(left) if left <= 0.0 => break,
                    Some(left) => {
                        turn.wait_for(format_args!("{gauge} of server {node} to fall from {left}")).await
                    }
                    None => turn.wait_for(format_args!("server {node} to report {gauge}")).await,
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
    Ok(true)
}

/// Finishes open epochs, then checks the list of tables, their rows, overdue evictions and the replicas' digests.
pub(crate) async fn contents(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    for job in Job::all().filter(|job| job.partitions && !job.stream && world.handle(&job.name()).is_some()) {
        jobs::train(turn, job, Plan::FinishEpoch).await?;
        turn.progress();
    }
    let handles = world.handles.borrow().clone();
    let is_listed = async || {
        let listed = world.client().routing().await.map_err(|error| error.to_string())?.tables;
        let names: BTreeSet<String> =
            listed.into_iter().filter_map(|table| Some(table.definition?.name)).collect();
        let expected = handles.keys().cloned().collect();
        let odd: Vec<&String> = names.symmetric_difference(&expected).collect();
        odd.is_empty().then_some(()).ok_or(format!("the list of tables, which is wrong about {odd:?}"))
    };
    turn.until(is_listed).await;
    tables::check_all(turn, Reading::Scan).await?;
    tenants::audit(turn).await?;
    let ranges = async || {
        let ranges =
            Vec::from_iter(world.look().await.shards().iter().map(|of| (of.range_start, of.range_end)));
        (!ranges.is_empty()).then_some(ranges).ok_or("a server to list the shards".to_owned())
    };
    let shards = turn.until(ranges).await;
    let (since, listed) = (world.now(), world.client().admin().confirmed_routing().await?.tables);
    for (name, handle) in &handles {
        let Some(Contents::Rows(rows)) = world.model.borrow().current(name) else { continue };
        let listed = listed.iter().find(|table| table.number == handle.number());
        let rule = listed.and_then(|table| table.definition.as_ref()?.eviction).unwrap_or_default();
        while rows.borrow().family.evicts() {
            let seen = tables::check(world, name, Reading::Scan).await?;
            let Some(overdue) = rows.borrow().overdue(&seen, (handle.number(), rule), &shards, since) else {
                break;
            };
            turn.wait_for(format_args!("{overdue}, in table {name}")).await;
        }
    }
    turn.progress();
    let checks = Checks::default();
    check_replicas(&world.client(), &checks).await;
    match checks.findings().remove(&Promise::Replicas).filter(|found| found.verdict() != Verdict::Valid) {
        Some(found) => {
            let message = [found.broken, found.unknown].concat().join("; ");
            Err(Stop::broken(Promise::Replicas, "digests", message))
        }
        None => Ok(true),
    }
}
