//! A tenant's checkpoints and restores. A checkpoint counts as a read of its rows, and a restore as a write.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use evershard::{CheckpointOptions, Error, ErrorKind, RestoreOptions};
use futures_util::future::try_join_all;

use super::common::{FIRST_SIGNED, cancel_after, open, signature};
use super::jobs::COUNTED;
use super::tables::record_missing;
use crate::error::ChaosError;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::backups::{export, is_in_the_way};
use crate::explore::tenant::{Activity, COUNTS, Checkpoint, ITEM_ROWS, ITEMS, Row, TENANTS, Tenant};
use crate::explore::turn::Turn;
use crate::explore::world::World;
use crate::linearizability::{Effect, MISSING};

/// Takes checkpoints of `count` tenants at once.
pub(crate) async fn checkpoint(
    turn: &Turn<'_>,
    first: u32,
    count: u32,
    patience_ms: Option<u64>,
) -> Outcome<bool> {
    let world = turn.world;
    let tenants = Vec::from_iter((first..first + count.max(1)).map(|pick| world.tenant(pick)));
    try_join_all(tenants.iter().map(|tenant| open(world, tenant))).await?;
    turn.begin();
    try_join_all(tenants.iter().map(|tenant| save(turn, tenant, patience_ms))).await?;
    Ok(true)
}

/// It may fail only during a restore, or if the cluster was disturbed.
async fn save(turn: &Turn<'_>, tenant: &Tenant, patience_ms: Option<u64>) -> Outcome {
    let (world, client) = (turn.world, open(turn.world, tenant).await?);
    loop {
        let (name, from) = (world.unique_name("checkpoint"), world.now());
        match cancel_after(patience_ms, client.checkpoint(&world.url, &name, CheckpointOptions::default()))
            .await
        {
            None => return Ok(()),
            Some(Err(error)) if is_in_the_way(&error) || world.was_disturbed(from).await => {
                turn.wait_for(format_args!("a checkpoint of {}: {error}", tenant.namespace)).await;
            }
            Some(Err(error)) => return Err(error.into()),
            Some(Ok(_)) => {
                let (window, values) = (world.since(from), inspect(world, tenant, &name).await?);
                for (row, value) in values.iter().filter(|(_, value)| **value != MISSING) {
                    tenant.read("checkpoint", *row, *value, window);
                }
                if values[&ITEM_ROWS[0]] == MISSING {
                    record_missing(world, tenant, "checkpoint", from);
                }
                world.tenants.borrow_mut().checkpoints.push(Checkpoint {
                    tenant: tenant.number,
                    name,
                    values,
                });
                return Ok(());
            }
        }
    }
}

/// Exports a checkpoint, and returns its rows.
async fn inspect(world: &World, tenant: &Tenant, name: &str) -> Outcome<BTreeMap<Row, u64>> {
    let wrong = |what: String| Stop::wrong("tenant", format_args!("{name} of {} {what}", tenant.namespace));
    let tables = export(world, name, &["--namespace", &tenant.namespace]).await?;
    let value =
        |table, id| tables.get(table).map_or(MISSING, |table| table.rows.get(&id).map_or(0, |it| *it as u64));
    let counts = COUNTED.map(|id| value(COUNTS, id));
    if counts.iter().any(|count| *count != counts[0])
        || tables.keys().any(|name| name != ITEMS && name != COUNTS)
    {
        return Err(wrong(format!("has the tables {:?} and the counts {counts:?}", tables.keys())));
    }
    world.comparisons.update(|count| count + 1);
    Ok([(ITEM_ROWS[0], value(ITEMS, 0)), (ITEM_ROWS[1], value(ITEMS, 1)), (Row::Clock, counts[0])].into())
}

/// Restores a checkpoint, or only its items, into its own tenant or with `fork` into another.
pub(crate) async fn restore(
    turn: &Turn<'_>,
    pick: u32,
    fork: bool,
    only_items: bool,
    patience_ms: Option<u64>,
) -> Outcome<bool> {
    let world = turn.world;
    if world.tenants.borrow().checkpoints.is_empty() {
        save(turn, &world.tenant(0), None).await?;
    }
    let all = world.tenants.borrow().checkpoints.clone();
    let saved = &all[all.len() - 1 - pick as usize % all.len()];
    let (source, tenant) = (world.tenant(saved.tenant), world.tenant(saved.tenant ^ u32::from(fork)));
    let client = open(world, &tenant).await?;
    let ancestors = source.ancestors.borrow().clone();
    tenant.ancestors.borrow_mut().extend(ancestors);
    let has_items = saved.values[&ITEM_ROWS[0]] != MISSING;
    let tables = Vec::from_iter((only_items && has_items).then(|| ITEMS.to_owned()));
    // Without the table, the restore succeeds only where there is none.
    let is_restored = |row: &Row| if *row == Row::Clock { tables.is_empty() } else { has_items };
    let effects = saved
        .values
        .iter()
        .filter(|(row, _)| is_restored(row))
        .map(|(row, value)| (*row, Effect::Replace(*value)));
    let (effects, options) =
        (Vec::from_iter(effects), RestoreOptions { tables, ..RestoreOptions::default() });
    world.log(format_args!("    restoring {saved:?} into {}, {:?}", tenant.namespace, options.tables));
    turn.begin();
    loop {
        let (activity, call) =
            (tenant.begin(Activity::Restore, world.now()), tenant.call("restore", &effects, world.now()));
        let restoring =
            client.restore_from(fork.then_some(&source.namespace), &world.url, &saved.name, options.clone());
        let Some(restored) = cancel_after(patience_ms, restoring).await else { return Ok(true) };
        let is_refusal = |error: &Error| matches!(error.kind(), ErrorKind::Conflict | ErrorKind::TooLarge);
        if restored.as_ref().err().is_none_or(|error| is_refusal(error) || is_in_the_way(error)) {
            tenant.answer(&call, restored.is_ok(), world.now());
            tenant.end(activity, world.now());
        }
        match restored {
            Ok(_) => return Ok(true),
            Err(error) if is_refusal(&error) => return Ok(false),
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Internal) => {
                return Err(error.into());
            }
            Err(error) => turn.wait_for(format_args!("the restore into {}: {error}", tenant.namespace)).await,
        }
    }
}

/// Copies a tenant's checkpoints into another's directory, as an operator might by mistake.
pub(crate) async fn copy(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let world = turn.world;
    let (source, tenant) = (world.tenant(pick), world.tenant(pick ^ 1));
    open(world, &tenant).await?;
    save(turn, &source, None).await?;
    turn.begin();
    let (from, to) = (directory(world, &source), directory(world, &tenant));
    for file in files(&from) {
        let Ok(name) = file.strip_prefix(&from) else { continue };
        let copy = to.join(name);
        // Scheduled checkpoints have the same names in both, and can be pruned meanwhile.
        if !copy.exists()
            && !name.to_string_lossy().contains(COUNTS)
            && !name.starts_with("writing")
            && !name.starts_with("pruning")
            && !name.starts_with("restoring")
        {
            tenant.copied.borrow_mut().insert(copy.clone());
            let copied = copy
                .parent()
                .map_or(Ok(()), std::fs::create_dir_all)
                .and_then(|()| std::fs::hard_link(&file, &copy));
            if let Some(source) = copied.err().filter(|error| {
                !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists)
            }) {
                return Err(ChaosError::File { action: "copy", path: file, source }.into());
            }
        }
    }
    Ok(true)
}

/// The tenant's first checkpoint is still whole, and no file of its own holds another's rows or gradients.
pub(super) async fn audit(turn: &Turn<'_>, tenant: &Tenant) -> Outcome {
    let world = turn.world;
    let first =
        world.tenants.borrow().checkpoints.iter().find(|saved| saved.tenant == tenant.number).cloned();
    if let Some(saved) = first.filter(|_| tenant.has_schedule.get())
        && inspect(world, tenant, &saved.name).await? != saved.values
    {
        return Err(Stop::wrong("tenant", format_args!("{saved:?} has changed")));
    }
    let strangers = (0..TENANTS).filter(|other| !tenant.ancestors.borrow().contains(other));
    let bytes_of =
        |other| signature(other, &[FIRST_SIGNED])[..4].iter().flat_map(|value| value.to_le_bytes()).collect();
    let signatures: Vec<Vec<u8>> = strangers.map(bytes_of).collect();
    for file in
        files(&directory(world, tenant)).into_iter().filter(|file| !tenant.copied.borrow().contains(file))
    {
        let bytes = match std::fs::read(&file) {
            // A schedule has pruned it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read.map_err(|source| ChaosError::File { action: "read", path: file.clone(), source })?,
        };
        if signatures.iter().any(|signature| memchr::memmem::find(&bytes, signature).is_some()) {
            return Err(Stop::wrong(
                "tenant",
                format_args!("{} holds another namespace's data", file.display()),
            ));
        }
    }
    Ok(())
}

fn directory(world: &World, tenant: &Tenant) -> PathBuf {
    world.dir.join("checkpoints/evershard-namespaces").join(&tenant.namespace)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(
        std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()),
    );
    paths.sort();
    paths.into_iter().flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
