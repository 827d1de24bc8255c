//! Applying a schema entry: a table is created on this shard, gets other hyper-parameters, or is dropped.
//!
//! Invariants:
//! - creating a table again is no error when the definition is the same, and a conflict otherwise: a row's shape never
//!   changes under it;
//! - a definition is replaced by one of a higher version only, and in its name and numbers of its optimizer and rules only: entries may come in any
//!   order and any number of times, and every shard ends with the highest version. No row is touched;
//! - a dropped table's number never comes back, and its rows are gone from memory at once; from the disk with the next
//!   flush cycle.

use std::sync::Arc;

use evershard_model::{CommandOutcome, TableSchema};
use evershard_proto::v1;

use super::Target;

/// Applies one schema entry.
pub(super) fn apply(target: &Target<'_>, table: &v1::TableDescription, dropped: bool) -> CommandOutcome {
    if dropped { drop_table(target, table.number) } else { create_or_change(target, table) }
}

fn create_or_change(target: &Target<'_>, table: &v1::TableDescription) -> CommandOutcome {
    let number = table.number;
    let mut state = target.state.lock();
    let metadata = &mut state.metadata;
    if metadata.dropped.contains_key(&number) {
        return CommandOutcome::Dropped { table: number };
    }
    let Ok(schema) = TableSchema::from_description(table) else {
        return CommandOutcome::Invalid { table: number };
    };
    let schema = schema.ordered(metadata.is_ordered(number));
    if let Some(known) = metadata.schemas.get(&number) {
        let same = known.same_definition(&schema);
        if !same
            && (known.version() == schema.version() || !keeps_rows(known, table, metadata.is_ordered(number)))
        {
            return CommandOutcome::Conflict { table: number };
        }
        // Also when it says the same: one that lies between the two may still come.
        if schema.version() > known.version() {
            let has_other_life = schema.rules().steps_to_live != known.rules().steps_to_live;
            Arc::make_mut(&mut metadata.schemas).insert(number, Arc::new(schema));
            target.rows.set_schemas(&metadata.schemas);
            drop(state);
            if has_other_life {
                target.expire(number);
            }
        }
        return CommandOutcome::Done;
    }
    let schema = Arc::new(schema);
    Arc::make_mut(&mut metadata.schemas).insert(number, Arc::clone(&schema));
    target.rows.create_table(&schema, &metadata.schemas);
    CommandOutcome::Done
}

/// Whether the shard has this version of the table under any name. A checkpoint hides the names outside its scope.
pub(super) fn is_known(target: &Target<'_>, table: &v1::TableDescription) -> bool {
    let metadata = &target.state.lock().metadata;
    metadata.schemas.get(&table.number).is_some_and(|known| {
        known.version() == table.definition_version
            && keeps_rows(known, table, metadata.is_ordered(table.number))
    })
}

/// Whether the definitions differ at most in hyper-parameters and in the name, which changes when a run is set aside.
fn keeps_rows(known: &TableSchema, new: &v1::TableDescription, is_ordered: bool) -> bool {
    let mut new = new.clone();
    known.name().clone_into(&mut new.definition.get_or_insert_default().name);
    TableSchema::from_description(&new)
        .is_ok_and(|new| known.differs_in_hyper_parameters_only(&new.ordered(is_ordered)))
}

fn drop_table(target: &Target<'_>, number: u32) -> CommandOutcome {
    let others = {
        let mut state = target.state.lock();
        let metadata = &mut state.metadata;
        // Also a number never seen here: it must not appear later.
        metadata.dropped.entry(number).or_insert(target.index);
        metadata.floors.remove(&number);
        metadata.clocks.remove(&number);
        metadata.ages.remove(&number);
        Arc::make_mut(&mut metadata.holds).forget(number);
        metadata.outside_writes.iter_mut().for_each(|writes| writes.forget(number));
        let was_known = Arc::make_mut(&mut metadata.schemas).remove(&number).is_some();
        was_known.then(|| Arc::clone(&metadata.schemas))
    };
    // Not under that lock: giving the rows' memory back takes long.
    if let Some(others) = others {
        target.rows.drop_table(number, &others);
        target.non_finite_events.forget(number);
    }
    CommandOutcome::Done
}
