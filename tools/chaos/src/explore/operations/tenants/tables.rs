//! A tenant's reads, writes and catalog operations.

use std::time::Duration;

use evershard::{Client, Error, ErrorKind, Table, definition};
use evershard_proto::v1::{TablePullRequest, optimizer};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tonic::Code;

use super::common::{cancel_after, create_items, open};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{Time, decode, encode};
use crate::explore::operations::plain;
use crate::explore::tenant::{Activity, COUNTS, ITEM_ROWS, ITEMS, Row, Tenant};
use crate::explore::turn::Turn;
use crate::explore::world::World;
use crate::linearizability::{Effect, MISSING};

const CALLS_MIN: u64 = 3;
const PAUSE_MICROS_MAX: u64 = 12_000;
const ITEM_IDS: [u64; 2] = [0, 1];
/// These can take a table from a handle.
pub(super) const REPLACEMENTS: [Activity; 2] = [Activity::Restore, Activity::Drop];

#[derive(Debug, Clone, Copy)]
enum Role {
    /// Keeps its handle across operations, until it is refused.
    OldReader,
    OldWriter,
    /// Opens the table for each read.
    Opener,
    PlainReader,
    PlainWriter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CatalogChange {
    Create,
    Drop,
    Recreate,
    /// Sets a learning rate.
    Tune,
}

/// Clients read and write, in the background until the operation is released.
pub(crate) async fn read_and_write(turn: &Turn<'_>, pick: u32, with_plain: bool) -> Outcome<bool> {
    let (world, tenant) = (turn.world, turn.world.tenant(pick));
    open(world, &tenant).await?;
    turn.is_load.set(true);
    turn.begin();
    let roles = [Role::OldReader, Role::OldWriter, Role::Opener, Role::PlainReader, Role::PlainWriter];
    let act = async |role: &Role| {
        let client = world.connect_to(&tenant.namespace).await?;
        for round in (0..).take_while(|round| *round < CALLS_MIN || turn.repeats()) {
            sleep(world.pause(Duration::from_micros(rand::random_range(0..PAUSE_MICROS_MAX)), round)).await;
            call(world, &tenant, &client, *role).await?;
        }
        Outcome::Ok(())
    };
    try_join_all(roles[..if with_plain { 5 } else { 3 }].iter().map(act)).await?;
    Ok(true)
}

async fn call(world: &World, tenant: &Tenant, client: &Client, role: Role) -> Outcome {
    let (from, id) = (world.now(), rand::random_range(0..2));
    let write = |by| {
        let value = world.tenants.borrow_mut().new_value();
        (
            tenant.call(by, &[(Row::Item(id), Effect::Write(value))], world.now()),
            encode(&[id], 4, value as f32),
        )
    };
    match role {
        Role::OldReader | Role::OldWriter => {
            let at = usize::from(matches!(role, Role::OldWriter));
            let old = tenant.old_handles.borrow()[at].clone();
            let Some(table) = old else {
                let opened = find(world, tenant, client).await?;
                tenant.old_handles.borrow_mut()[at] = opened;
                return Ok(());
            };
            let outcome = if at == 0 {
                table
                    .pull_vec(&ITEM_IDS)
                    .await
                    .map(|values| record(world, tenant, "old handle", &values, from))
            } else {
                let (call, values) = write("old handle");
                let written = table.assign(&[id], &values).await;
                if !matches!(written, Err(Error::PartialPush(_))) {
                    tenant.answer(&call, written.is_ok(), world.now());
                }
                written.map(|_| Ok(()))
            };
            outcome.unwrap_or_else(|error| {
                tenant.old_handles.borrow_mut()[at] = None;
                let causes: &[Activity] = match error.kind() {
                    ErrorKind::TooLarge => &[Activity::Quota],
                    // A handle that only reads follows every restore.
                    ErrorKind::UnknownTable if at == 0 => &[Activity::Drop],
                    ErrorKind::UnknownTable => &REPLACEMENTS,
                    _ => &[],
                };
                if tenant.since(Time::ZERO, causes) > 0 { Ok(()) } else { Err(error.into()) }
            })
        }
        Role::Opener => read_items(world, tenant, client).await,
        Role::PlainReader => {
            let request = plain::request(
                &tenant.namespace,
                TablePullRequest { table: ITEMS.into(), ids: ITEM_IDS.into() },
            );
            match plain::call(world, request, async |mut node, request| node.pull(request).await).await {
                Ok(reply) => return record(world, tenant, "plain gRPC", &reply.values, from),
                Err(status) if status.code() == Code::NotFound => {
                    record_missing(world, tenant, "plain gRPC", from)
                }
                Err(_) => {}
            }
            Ok(())
        }
        Role::PlainWriter => {
            let (call, values) = write("plain gRPC");
            let request = plain::request(&tenant.namespace, plain::assignment(ITEMS, id, values));
            if plain::call(world, request, async |mut node, request| node.push(request).await).await.is_ok() {
                tenant.answer(&call, true, world.now());
            }
            Ok(())
        }
    }
}

fn record(world: &World, tenant: &Tenant, by: &'static str, values: &[f32], from: Time) -> Outcome {
    for (id, row) in ITEM_IDS.into_iter().zip(values.chunks(4)) {
        let value = decode(id, row).map_err(|error| Stop::wrong("tenant", error))?;
        tenant.read(by, Row::Item(id), value as u64, world.since(from));
    }
    Ok(())
}

/// During a drop, the name is gone a moment before old handles stop working.
pub(super) fn record_missing(world: &World, tenant: &Tenant, by: &'static str, from: Time) {
    if tenant.since(from, &[Activity::Drop]) == 0 {
        ITEM_ROWS.into_iter().for_each(|row| tenant.read(by, row, MISSING, world.since(from)));
    }
}

/// Opens the table, unless it is missing.
pub(super) async fn find(world: &World, tenant: &Tenant, client: &Client) -> Outcome<Option<Table>> {
    let from = world.now();
    match client.table(ITEMS).await {
        Err(error) if error.kind() == ErrorKind::UnknownTable => {
            record_missing(world, tenant, "lookup", from);
            Ok(None)
        }
        table => Ok(Some(table?)),
    }
}

async fn read_items(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let Some(table) = find(world, tenant, client).await? else { return Ok(()) };
    let from = world.now();
    match table.pull_vec(&ITEM_IDS).await {
        // Without a meta leader, a lookup can give a table that was dropped long ago.
        Err(error)
            if error.kind() == ErrorKind::UnknownTable && tenant.since(Time::ZERO, &[Activity::Drop]) > 0 =>
        {
            Ok(())
        }
        values => record(world, tenant, "new handle", &values?, from),
    }
}

pub(super) async fn read_all(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let from = world.now();
    let clock = client.table(COUNTS).await?.pull_vec(&[0]).await?[0];
    tenant.read("audit", Row::Clock, clock as u64, world.since(from));
    read_items(world, tenant, client).await
}

pub(crate) async fn change_catalog(
    turn: &Turn<'_>,
    pick: u32,
    change: CatalogChange,
    patience_ms: Option<u64>,
) -> Outcome<bool> {
    let (world, tenant) = (turn.world, turn.world.tenant(pick));
    let client = open(world, &tenant).await?;
    turn.begin();
    let calls = async {
        if matches!(change, CatalogChange::Drop | CatalogChange::Recreate) {
            drop_items(world, &tenant, &client).await?;
        }
        match change {
            CatalogChange::Create | CatalogChange::Recreate => create_items(world, &tenant, &client).await,
            CatalogChange::Tune => tune(world, &tenant, &client).await,
            CatalogChange::Drop => Ok(()),
        }
    };
    cancel_after(patience_ms, calls).await.transpose()?;
    Ok(true)
}

async fn drop_items(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let activity = tenant.begin(Activity::Drop, world.now());
    let call = tenant.call("drop", &ITEM_ROWS.map(|row| (row, Effect::Replace(MISSING))), world.now());
    let dropped = client.drop_table(ITEMS).await;
    tenant.answer(&call, dropped.is_ok(), world.now());
    tenant.end(activity, world.now());
    dropped.or_else(|error| if error.kind() == ErrorKind::UnknownTable { Ok(()) } else { Err(error.into()) })
}

async fn tune(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let (from, rate) = (world.now(), world.tenants.borrow_mut().new_value() as f32);
    let activity = tenant.begin(Activity::Tune, from);
    let set = client.set_optimizer(ITEMS, definition::sgd(rate).unwrap_or_default()).await;
    tenant.end(activity, world.now());
    match set {
        Err(error) if error.kind() == ErrorKind::UnknownTable => Ok(()),
        table => expect_rate(world, tenant, &table?, rate, (from, 1)).await,
    }
}

/// Every shard must use the learning rate that the table lists.
pub(super) async fn check_optimizer(world: &World, tenant: &Tenant, client: &Client) -> Outcome {
    let from = world.now();
    let Some(table) = find(world, tenant, client).await? else { return Ok(()) };
    match table.definition().optimizer.and_then(|optimizer| optimizer.kind) {
        Some(optimizer::Kind::Sgd(sgd)) => expect_rate(world, tenant, &table, sgd.lr, (from, 0)).await,
        other => Err(Stop::wrong("tenant", format_args!("{} has the optimizer {other:?}", tenant.namespace))),
    }
}

/// Pushes to new rows. The result counts only if there were no changes since `from` but the caller's `own`.
async fn expect_rate(
    world: &World,
    tenant: &Tenant,
    table: &Table,
    rate: f32,
    (from, own): (Time, usize),
) -> Outcome {
    let first = 8 * (1 + world.tenants.borrow_mut().new_value());
    let ids = Vec::from_iter(first..first + 8);
    let probe = async {
        table.push(&ids, &encode(&ids, 4, -1.0)).await?;
        table.pull_vec(&ids).await
    };
    let rows = probe.await;
    let changes = [Activity::Restore, Activity::Drop, Activity::Tune, Activity::Quota];
    if tenant.since(from, &changes) == own && rows? != encode(&ids, 4, rate) {
        return Err(Stop::wrong(
            "tenant",
            format_args!("a shard of {} does not use the rate {rate}", tenant.namespace),
        ));
    }
    Ok(())
}
