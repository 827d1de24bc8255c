//! Takes a copy back to an earlier release. The later release's deltas have the keys of the rows that differ, and only those are sent.

use evershard_proto::key::id_of;

use super::{CHANGES_BYTES, Changes, Sink, Token};
use crate::manifest::Content;
use crate::reader::{Batch, Position, Selection, TableRows};
use crate::target::{Target, TargetError};

/// The changed keys that are in memory at a time.
const KEYS_MAX: usize = 1 << 20;

/// Returns the release that the copy has reached, if its deltas go back to `content`. `token.done` is then no later than that.
pub(super) async fn prepare(
    target: &Target,
    token: &mut Token,
    content: &Content,
) -> Result<Option<Content>, TargetError> {
    let furthest = token.applying.as_ref().unwrap_or(&token.done);
    let Some(name) = token.release.as_ref().filter(|_| !furthest.leads_to(content)) else { return Ok(None) };
    let ahead = match target.get_manifest(name).await {
        Err(error) if !error.is_of_the_store() => return Ok(None),
        ahead => ahead?,
    };
    let wanted = Position::of(content);
    if Position::of(&ahead) != *furthest || !wanted.leads_to(&ahead) || !token.done.leads_to(&ahead) {
        return Ok(None);
    }
    token.applying = Some(Position::of(&ahead));
    if !token.done.leads_to(content) {
        token.done = wanted;
    }
    Ok(Some(ahead))
}

/// Sends the rows that `content` has for the `changed` keys, apart from the `skipped` id.
pub(super) async fn send<S: Sink>(
    target: &Target,
    content: &Content,
    table: u32,
    mut changed: TableRows,
    skipped: Option<u64>,
    sink: &mut S,
) -> Result<(), S::Error> {
    let mut batch = Batch::default();
    loop {
        let mut keys = Vec::new();
        while keys.len() < KEYS_MAX && changed.next_batch(&mut batch).await? {
            keys.extend(batch.rows().map(|row| row.key).filter(|key| Some(id_of(table, *key)) != skipped));
        }
        let Some((first, last)) = keys.first().zip(keys.last()) else { return Ok(()) };
        let selection = Selection { keys: *first..=*last, counting: false };
        let mut rows = TableRows::new(target, content, table, selection).widened(content);
        let mut is_present = vec![false; keys.len()];
        let mut changes = Changes::default();
        while rows.next_batch(&mut batch).await? {
            for row in batch.rows() {
                let Ok(at) = keys.binary_search(&row.key) else { continue };
                is_present[at] = true;
                changes.push::<S>(id_of(table, row.key), row.values, row.weights, row.head.steps);
            }
            if size_of_val(&changes.rows[..]) >= CHANGES_BYTES {
                sink.apply(std::mem::take(&mut changes)).await?;
            }
        }
        let absent = keys.iter().zip(is_present).filter(|(_, is_present)| !is_present);
        changes.removed.extend(absent.map(|(key, _)| id_of(table, *key)));
        if !changes.ids.is_empty() || !changes.removed.is_empty() {
            sink.apply(changes).await?;
        }
    }
}
