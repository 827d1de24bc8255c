//! Applies the entries that keep the age of rows through a restore or a copy.

use evershard_model::{CommandOutcome, Writer};
use evershard_proto::v1::age_entry::Change;
use evershard_proto::v1::{InheritAge, TableAge};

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
        Change::Resume(ages) => {
            for age in &ages.tables {
                resume(metadata, age, target.clock_ms);
                target.rows.set_expired_below(age.table, metadata.expired_below(age.table));
            }
        }
        Change::Inherit(tables) => inherit(metadata, tables),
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
        if is_loading || age.offsets.iter().any(|offset| offset.steps.cast_signed() < 0) {
            metadata.ages.entry(table).or_default().is_transplanted = true;
        }
        if age.expired_below > 0 && metadata.expires_exactly() {
            metadata.ages.entry(table).or_default().expired_below = age.expired_below;
        }
    }
}

/// No step goes back, so a late copy of the entry is harmless.
fn inherit(metadata: &mut ShardMetadata, &InheritAge { source, target, step }: &InheritAge) {
    let rules = |table| metadata.schemas.get(&table).map(|schema| *schema.rules());
    let Some((old, new)) = rules(source).zip(rules(target)) else { return };
    let aging = metadata.ages.get(&source).copied().unwrap_or_default();
    if new.is_timed() && old.is_timed() {
        metadata.ages.entry(target).or_default().offset_ms = aging.offset_ms;
    }
    if !new.counts_steps() {
        return;
    }
    let step = if old.counts_steps() { metadata.clocks.get(&source).copied().unwrap_or(0) } else { step };
    let own = metadata.clocks.entry(target).or_default();
    *own = step.max(*own);
    metadata.ages.entry(target).or_default().is_transplanted |= aging.is_transplanted;
    let Some(offsets) = &mut metadata.clock_offsets else { return };
    let jobs = offsets.range((source, Writer::Job(0))..=(source, Writer::Job(u64::MAX)));
    for (job, offset) in Vec::from_iter(jobs.map(|((_, job), offset)| (*job, *offset))) {
        offsets.entry((target, job)).or_insert(offset);
    }
}
