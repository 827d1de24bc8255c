//! What the operations of a tenant share.

use std::time::Duration;

use evershard::{Client, Error, Job, JobOptions, definition};
use tokio::time::timeout;

use crate::explore::finding::Outcome;
use crate::explore::model::encode;
use crate::explore::tenant::{COUNTS, ITEM_ROWS, ITEMS, Row, Tenant};
use crate::explore::world::World;
use crate::linearizability::Effect;

pub(super) const COUNTS_DIM: usize = 64;
/// Rows of [`COUNTS`] from here on hold the tenant's signature.
pub(super) const FIRST_SIGNED: u64 = 1000;
/// Outlasts every fault, so only a restore or a successor fences a worker.
const LEASE: Duration = Duration::from_mins(10);

/// Rows or gradients that only this tenant writes.
pub(super) fn signature(tenant: u32, ids: &[u64]) -> Vec<f32> {
    encode(ids, COUNTS_DIM, 1234.567 + tenant as f32)
}

/// The tenant's client, after creating its tables and job the first time.
pub(super) async fn open(world: &World, tenant: &Tenant) -> Outcome<Client> {
    if let Some(client) = tenant.client.borrow().clone() {
        return Ok(client);
    }
    let client = world.connect_to(&tenant.namespace).await?;
    let call = tenant.call("create", &[(Row::Clock, Effect::Create)], world.now());
    let counts =
        client.create_table(definition::sparse(COUNTS, COUNTS_DIM as u32, definition::sgd(1.0))).await?;
    tenant.answer(&call, true, world.now());
    // Another operation may have opened the tenant too, and set a quota.
    let _ = counts.assign(&[FIRST_SIGNED], &signature(tenant.number, &[FIRST_SIGNED])).await;
    job(&client).await?;
    create_items(world, tenant, &client).await?;
    Ok(tenant.client.borrow_mut().get_or_insert(client).clone())
}

pub(super) async fn job(client: &Client) -> Result<Job, Error> {
    client.job(COUNTS, JobOptions { lease: LEASE, ..JobOptions::default() }).await
}

pub(super) async fn create_items(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let call = tenant.call("create", &ITEM_ROWS.map(|row| (row, Effect::Create)), world.now());
    match client.create_table(definition::sparse(ITEMS, 4, definition::sgd(1.0))).await {
        Ok(_) => tenant.answer(&call, true, world.now()),
        // It exists with another learning rate, or was dropped before it was complete.
        Err(Error::Refused(_)) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// `None` if the call was cancelled.
pub(super) async fn cancel_after<T>(millis: Option<u64>, call: impl Future<Output = T>) -> Option<T> {
    timeout(millis.map_or(Duration::MAX, Duration::from_millis), call).await.ok()
}
