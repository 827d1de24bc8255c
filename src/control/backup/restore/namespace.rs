//! Prepares a checkpoint's manifest for the namespace that it is restored into.

use evershard_checkpoint::manifest::Content;
use evershard_meta::namespaces::{self, excess, quota};
use evershard_meta::{bookkeeping, jobs, table_restore};
use evershard_node::error::RequestError;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, MetaState, RestoredTable};
use prost::Message;

use super::plan::corrupt;

/// Gives the definitions their stored names in `scope`. Entries keep their local names, for requests and reports. Of a
/// checkpoint of the whole cluster, only the scope's own tables and jobs stay.
pub(super) fn adopt(content: &mut Content, source: &Scope, scope: &Scope) -> Result<(), RequestError> {
    if scope.is_all() && !source.is_all() {
        return Err(RequestError::new(
            ErrorKind::Invalid,
            "restore a namespace's checkpoint into a namespace, not into *",
        ));
    }
    if source.is_all() {
        let localize =
            |name: &mut String| scope.local(name).map(str::to_owned).map(|local| *name = local).is_some();
        content.tables.retain_mut(|table| localize(&mut table.name));
        content.jobs.retain_mut(|job| localize(&mut job.name));
    }
    let stored =
        |name: &str| scope.stored(name).ok_or_else(|| corrupt(name, &"it belongs to another namespace"));
    for table in &mut content.tables {
        let mut definition = table.decode().map_err(|error| corrupt(&table.name, &error))?;
        definition.name = stored(&table.name)?;
        table.definition = definition.encode_to_vec();
    }
    for job in &mut content.jobs {
        let mut definition = job.decode().map_err(|error| corrupt(&job.name, &error))?;
        definition.name = stored(&job.name)?;
        job.definition = definition.encode_to_vec();
    }
    Ok(())
}

/// Refuses to restore what would by itself exceed the namespace's quota.
pub(super) fn check_quota(
    state: &MetaState,
    scope: &Scope,
    tables: &[RestoredTable],
    jobs: usize,
) -> Result<(), RequestError> {
    let Some(quota) = quota(state, scope.as_str()) else { return Ok(()) };
    let limits = [
        ("bytes", tables.iter().map(|table| table.bytes).sum(), quota.bytes),
        ("tables", tables.len() as u64, quota.tables.into()),
        ("jobs", jobs as u64, quota.jobs.into()),
    ];
    let what =
        limits.into_iter().find_map(|(unit, needed, limit)| excess(scope.as_str(), unit, needed, limit));
    what.map_or(Ok(()), |what| {
        Err(RequestError::new(ErrorKind::TooLarge, format!("after this restore, {what}")))
    })
}

/// Refuses to restore a whole scope that has a run which the checkpoint lacks. The meta group would too, one table at a time.
pub(super) fn check_newer(state: &MetaState, scope: &Scope, content: &Content) -> Result<(), RequestError> {
    let local = |stored| scope.local(stored).filter(|_| !bookkeeping::has(stored));
    let runs = namespaces::jobs(state, scope).filter(|job| !job.local_states.is_empty()).map(jobs::name_of);
    let runs =
        Vec::from_iter(runs.filter_map(local).filter(|name| content.jobs.iter().all(|it| it.name != *name)));
    if runs.is_empty() {
        return Ok(());
    }
    let tables = namespaces::tables(state, scope).map(table_restore::name_of).filter_map(local);
    let tables = Vec::from_iter(tables.filter(|name| content.tables.iter().all(|it| it.name != *name)));
    let listed = |names: &[&str]| {
        let first = Vec::from_iter(
            names.iter().take(10).map(|name| format!("{:?}", evershard_health::display_name(name))),
        );
        first.join(", ") + if names.len() > first.len() { ", ..." } else { "" }
    };
    let tables = if tables.is_empty() { String::new() } else { format!(" and no table {}", listed(&tables)) };
    let what = format!(
        "the checkpoint has no job {}{tables}, and a restore replaces the whole namespace. To take one run back and leave the \
         others alone, use `evershardctl run rewind`. Otherwise restore into another namespace, or remove those first",
        listed(&runs)
    );
    Err(RequestError::new(ErrorKind::Conflict, what))
}
