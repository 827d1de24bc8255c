//! What the log still does to a row: entries that are not flushed and name its key.
//!
//! Not here: applying them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use evershard_proto::push_body::{KIND_PUSH, Operation, PUSH_VERSION_RECORDS, PushBody, Section};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{PreparedEntry, TableDescription};
use evershard_storage::disk::ReadOnlyDisk;
use evershard_storage::log::{Entry, GroupKey, LogError, LogInspection, RecordContent};

/// The entries of a group behind an index, as the log says in the end: `found` of each, by index. What it answers `None` for is left out.
pub(super) fn entries_behind<T>(
    log: &LogInspection,
    key: GroupKey,
    behind: u64,
    found: impl Fn(&Entry) -> Option<T>,
) -> Result<BTreeMap<u64, T>, LogError> {
    let mut kept = BTreeMap::new();
    log.records(&ReadOnlyDisk, |record| {
        if record.key != Some(key) || record.is_torn {
            return ControlFlow::Continue(());
        }
        match record.content {
            RecordContent::Entry { entry, .. } if entry.index > behind => match found(&entry) {
                Some(found) => {
                    kept.insert(entry.index, found);
                }
                // It takes the place of one that was truncated.
                None => {
                    kept.remove(&entry.index);
                }
            },
            RecordContent::Truncated { from } => {
                kept.split_off(&from);
            }
            _ => {}
        }
        ControlFlow::Continue(())
    })?;
    Ok(kept)
}

/// What an entry does to a row, if it names it.
pub(super) fn change_of(payload: &[u8], table: u32, key: u64) -> Option<&'static str> {
    let of_push = |body: &PushBody<'_>| body.sections().find_map(|section| of_section(&section, table, key));
    if payload.first() == Some(&KIND_PUSH) {
        return of_push(&PushBody::parse(payload).ok()?);
    }
    match ShardCommand::decode(payload).ok()? {
        ShardCommand::Step { body, .. } => {
            of_push(&PushBody::parse_step(&body).ok()?).map(|_| "gradients of a step")
        }
        ShardCommand::Prepared(PreparedEntry { action: Some(Action::Prepare(part)), .. }) => {
            let body = PushBody::parse_step(&part.body).ok()?;
            let is_span = body.version == PUSH_VERSION_RECORDS;
            of_push(&body).map(|_| match is_span {
                true => "is set by a span of steps, if that is committed",
                false => "gradients of a step, if it is committed",
            })
        }
        ShardCommand::Evict { table: of, rows, .. } if of == table => {
            rows.iter().any(|row| row.key == key).then_some("goes, unless it was changed")
        }
        ShardCommand::Schema { table: of, dropped: true } if of.number == table => {
            Some("goes with its table")
        }
        ShardCommand::Load(body) if body.table == table => {
            body.rows().any(|row| row.key == key).then_some("is set from a checkpoint")
        }
        _ => None,
    }
}

fn of_section(section: &Section<'_>, table: u32, key: u64) -> Option<&'static str> {
    if section.table != table {
        return None;
    }
    let is_named = || section.keys().any(|named| named == key);
    match section.operation {
        Operation::Clear => Some("goes with all rows of its table"),
        Operation::Gradient => is_named().then_some("gradients"),
        Operation::Set | Operation::Replace | Operation::Record => is_named().then_some("is set"),
        Operation::Add => is_named().then_some("is added to"),
        Operation::Remove => is_named().then_some("goes"),
    }
}

/// A table that an entry defines.
pub(super) fn defined_by(entry: &Entry) -> Option<TableDescription> {
    match ShardCommand::decode(&entry.payload).ok()? {
        ShardCommand::Schema { table, dropped: false } => Some(table),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::key::key_of;
    use evershard_proto::push_body::{Encoding, PushBodyBuilder};

    use super::*;

    #[test]
    fn a_push_changes_the_rows_that_it_names() {
        let (named, other) = (key_of(3, 42), key_of(3, 43));
        let mut body = PushBodyBuilder::new(64);
        let payload = body.section(3, Operation::Gradient, Encoding::F32, 1, None, &[named]);
        payload.copy_from_slice(&1.0_f32.to_le_bytes());
        let body = body.finish(9, 1, 0);
        assert_eq!(change_of(&body, 3, named), Some("gradients"));
        assert_eq!((change_of(&body, 3, other), change_of(&body, 4, named)), (None, None));
        assert_eq!(change_of(&ShardCommand::Seal.encode(), 3, named), None);
        assert_eq!(change_of(b"", 3, named), None);
    }
}
