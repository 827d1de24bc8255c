//! Applies the entries that keep the age of rows through a restore.

use evershard_model::{CommandOutcome, Writer};
use evershard_proto::v1::TableAge;
use evershard_proto::v1::age_entry::Change;

use super::Target;
use crate::state::ShardMetadata;

pub(super) fn apply(target: &Target<'_>, change: &Change) -> CommandOutcome {
    let metadata = &mut target.state.lock().metadata;
    match change {
        Change::Order(table) => {
            // The shape of existing rows never changes.
            if !metadata.schemas.contains_key(table) && !metadata.dropped.contains_key(table) {
                metadata.ages.entry(*table).or_default().is_ordered = true;
            }
        }
        Change::Resume(ages) => ages.tables.iter().for_each(|age| resume(metadata, age, target.clock_ms)),
    }
    CommandOutcome::Done
}

/// Like a load, a late copy of the entry has no effect once the table serves.
fn resume(metadata: &mut ShardMetadata, age: &TableAge, clock_ms: u64) {
    let table = age.table;
    let Some(schema) = metadata.schemas.get(&table) else { return };
    let (rules, is_loading) = (*schema.rules(), schema.is_loading());
    if metadata.sessions.floor() > 0 && !is_loading {
        return;
    }
    if rules.is_timed() {
        metadata.set_table_time(table, age.time_ms, clock_ms);
    }
    if rules.counts_steps() {
        metadata.clocks.insert(table, age.step);
        if let Some(offsets) = &mut metadata.clock_offsets {
            offsets.extend(age.offsets.iter().map(|offset| ((table, Writer::Job(offset.job)), offset.steps)));
        }
        if is_loading {
            metadata.ages.entry(table).or_default().is_transplanted = true;
        }
    }
}
