//! Prepares a checkpoint's manifest for the namespace that it is restored into.

use evershard_checkpoint::manifest::Content;
use evershard_meta::namespaces::{excess, quota};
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
