//! Quotas, and the sessions of calls that are cancelled.

use std::time::Duration;

use evershard::{Client, definition};
use evershard_proto::v1::{CreateTableRequest, Quota};
use futures_util::future::join_all;
use tokio::time::timeout;

use super::common::{COUNTS_DIM, open};
use crate::checks::Promise;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::plain;
use crate::explore::tenant::{Activity, COUNTS};
use crate::explore::turn::Turn;
use crate::explore::world::World;

const TABLES_ALLOWED: u32 = 2;
const CANCELLED_PUSHES: u64 = 64;
/// Calls that a node may not have noticed to be cancelled when the next arrives.
const LINGERING_CALLS: f64 = 6.0;
/// No other operation uses this row of a tenant's counts.
const SPARE_ROW: u64 = 100;

pub(crate) async fn set_quota(turn: &Turn<'_>, quota: Quota) {
    turn.until(async || turn.world.cluster.set_quota(quota.clone()).await).await;
}

/// Puts a tenant over its byte quota until the operation is released.
pub(crate) async fn exceed_bytes(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let (world, tenant) = (turn.world, turn.world.tenant(pick));
    open(world, &tenant).await?;
    // A node learns late that the quota was lifted, so the activity has no end.
    tenant.begin(Activity::Quota, world.now());
    let quota = Quota { namespace: tenant.namespace.clone(), ..Quota::default() };
    set_quota(turn, Quota { bytes: 1, ..quota.clone() }).await;
    turn.begin();
    turn.release.cancelled().await;
    set_quota(turn, quota).await;
    Ok(true)
}

/// Tries to pass the quotas of a new namespace through every node.
pub(crate) async fn probe_quotas(turn: &Turn<'_>) -> Outcome<bool> {
    let (world, namespace) = (turn.world, turn.world.unique_name("limited"));
    let client = world.connect_to(&namespace).await?;
    let quota = Quota { namespace: namespace.clone(), tables: TABLES_ALLOWED, ..Quota::default() };
    set_quota(turn, quota.clone()).await;
    turn.begin();
    let definition = |name: String| definition::sparse(&name, 1, definition::sgd(1.0));
    let table = client.create_table(definition("filled".to_owned())).await?;
    let create = async |node: u64| {
        let request = CreateTableRequest { definition: Some(definition(format!("through-{node}"))) };
        plain::connect(world, node).await?.create_table(plain::request(&namespace, request)).await
    };
    let created =
        join_all(world.cluster.nodes().into_iter().map(|node| timeout(Duration::from_secs(5), create(node))))
            .await;
    if created.iter().flatten().flatten().count() >= TABLES_ALLOWED as usize {
        return Err(Stop::wrong("quota", format_args!("{namespace} has more than {TABLES_ALLOWED} tables")));
    }
    // Enough rows for every shard to have some.
    let ids = Vec::from_iter(0..256);
    turn.until(async || table.assign(&ids, &[1.0; 256]).await.map_err(|error| error.to_string())).await;
    set_quota(turn, Quota { bytes: 1, ..quota.clone() }).await;
    for node in world.cluster.nodes() {
        turn.until(async || is_refused_by(world, node, &namespace).await).await;
    }
    turn.until(async || {
        table.assign(&[0], &[1.0]).await.err().ok_or("the client to meet the quota".to_owned())
    })
    .await;
    set_quota(turn, Quota { tables: 0, ..quota }).await;
    turn.until(async || drop_all(&client).await.map_err(|error| error.to_string())).await;
    Ok(true)
}

async fn is_refused_by(world: &World, node: u64, namespace: &str) -> Result<(), String> {
    let request = plain::request(namespace, plain::assignment("filled", 0, vec![1.0]));
    let push = async { plain::connect(world, node).await?.push(request).await };
    match timeout(Duration::from_secs(1), push).await {
        Ok(Ok(_)) if world.look().await.hosts_a_shard(node) => {
            Err(format!("server {node} to enforce the quota of {namespace}"))
        }
        _ => Ok(()),
    }
}

/// Removes the jobs and tables of the client's namespace.
pub(crate) async fn drop_all(client: &Client) -> Result<(), evershard::Error> {
    for job in client.jobs(None).await?.into_iter().filter_map(|job| job.definition) {
        client.remove_job(&job.name).await?;
    }
    for table in client.routing().await?.tables.into_iter().filter_map(|table| table.definition) {
        client.drop_table(&table.name).await?;
    }
    Ok(())
}

/// One caller's pushes time out one after the other. They must not leave a session each.
pub(crate) async fn cancel_pushes(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let (world, tenant) = (turn.world, turn.world.tenant(pick));
    open(world, &tenant).await?;
    let (node, from, connections) = (world.cluster.nodes()[0], world.now(), world.connections.get());
    let sessions = async || world.cluster.counter(node, "evershard_sessions").await;
    let (Some(before), Ok(mut service)) = (sessions().await, plain::connect(world, node).await) else {
        return Ok(false);
    };
    turn.begin();
    for _ in 0..CANCELLED_PUSHES {
        let request =
            plain::request(&tenant.namespace, plain::assignment(COUNTS, SPARE_ROW, vec![0.0; COUNTS_DIM]));
        let _ = timeout(Duration::from_millis(rand::random_range(1..6)), service.push(request)).await;
    }
    // Other operations open a session for a client and one for its worker.
    let allowed = before + LINGERING_CALLS + 2.0 * (world.connections.get() - connections) as f64;
    let Some(after) = sessions().await else { return Ok(false) };
    if after > allowed && !world.was_disturbed(from).await {
        return Err(Stop::broken(
            Promise::Leaks,
            "sessions",
            format_args!("cancelled pushes took the sessions from {before} to {after}"),
        ));
    }
    Ok(true)
}
