//! Applies the entries that begin and end a hold, and says which writes a hold defers.
//!
//! A span's records are prepared only under their job's hold, and a hold does not end while the job has prepared parts. So no
//! other write comes between a worker's read of a record and the commit that replaces it, even if the worker dies in between.
//!
//! Evictions are not deferred. They lose no write, and a commit brings back a row that was in use.

use std::sync::Arc;

use evershard_model::optimizer::Arithmetic;
use evershard_model::{CommandOutcome, Hold, HoldTable};
use evershard_proto::push_body::{Operation, PushBody};
use evershard_proto::v1::HoldEntry;
use evershard_storage::mutants::Mutant;

use super::Target;

/// Answers `OutOfOrder` if the hold cannot begin or end yet, and `Conflict` if a table has had an unexpected outside write.
pub(super) fn apply(target: &Target<'_>, entry: &HoldEntry) -> CommandOutcome {
    let Some(hold) = entry.hold.map(Hold::from) else { return CommandOutcome::Malformed };
    let metadata = &mut target.state.lock().metadata;
    let is_written = |(table, expected): &(&u32, &u64)| {
        let writes = metadata.outside_writes.as_ref().filter(|_| !Mutant::OutsideWriteIgnored.is_on());
        writes.is_some_and(|writes| writes.is_written_since(**table, **expected))
    };
    if let Some((&table, _)) = entry.tables.iter().zip(&entry.outside_writes).find(is_written) {
        return CommandOutcome::Conflict { table };
    }
    let is_done = if entry.tables.is_empty() {
        let is_committing = metadata.holds.has(hold) && metadata.steps.prepared().contains_key(&hold.job);
        if !is_committing {
            Arc::make_mut(&mut metadata.holds).release(hold);
        }
        !is_committing
    } else {
        // A worker has only the newest arithmetic, which a shard gets soon after the cluster's version is raised.
        let mut tables = entry.tables.clone();
        tables.retain(|table| metadata.schemas.contains_key(table));
        tables.is_empty()
            || (metadata.arithmetic == Arithmetic::Saturating
                && Arc::make_mut(&mut metadata.holds).take(hold, &tables))
    };
    if is_done { CommandOutcome::Done } else { CommandOutcome::OutOfOrder }
}

/// The held tables that a push or a step of gradients writes to. It must wait until there are none.
pub fn held_tables<'a>(holds: &'a HoldTable, body: &PushBody<'a>) -> impl Iterator<Item = u32> + use<'a> {
    let is_checked = !holds.is_empty() && !Mutant::HoldIgnored.is_on();
    let sections = is_checked.then(|| body.sections()).into_iter().flatten();
    let writes = sections.filter(|section| section.operation != Operation::Record);
    writes.map(|section| section.table).filter(|table| holds.of(*table).is_some())
}

/// Whether `job` holds each table that `body` has records of, unless that table does not exist.
pub fn is_held_by(job: u64, holds: &HoldTable, body: &PushBody<'_>, exists: impl Fn(u32) -> bool) -> bool {
    let mut records = body.sections().filter(|section| section.operation == Operation::Record);
    records
        .all(|section| !exists(section.table) || holds.of(section.table).is_some_and(|hold| hold.job == job))
}
