//! Stores the records of a span as they are. Only the time in their notes is the shard's own.
//!
//! A row whose version is not below the entry's index is left alone, as in `row_update`.

use evershard_model::{RowNotes, RowUse, TableSchema};
use evershard_proto::push_body::Section;
use evershard_proto::record;
use evershard_raft::state_machine::Halt;
use evershard_storage::table::{Probe, RowHeader, Slot, Table};

use super::Target;
use super::push::PushScratch;
use crate::state::TableEntry;

/// Stores a section that was checked.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    section: &Section<'_>,
    schema: &TableSchema,
) -> Result<(), Halt> {
    let keys = Vec::from_iter(section.keys());
    let now = target.row_use(schema, 0);
    scratch.with_settled_rows(target, (section.table, schema.shape()), &keys, |_, mut entry| {
        for (batch, keys) in keys.chunks(Table::BATCH).enumerate() {
            let probe = Probe::new(entry.table, keys, schema.shape().floats());
            for (offset, key) in keys.iter().enumerate() {
                let slot = probe.slot(entry.table, offset);
                if slot.is_none_or(|slot| entry.table.row(slot).header().version < target.index) {
                    let slot = entry.slot_to_change(*key, slot);
                    let record = section.row(batch * Table::BATCH + offset);
                    store(record, (target.index, now), schema, slot, &mut entry);
                }
            }
        }
    })
}

fn store(
    record: &[u8],
    (version, now): (u64, RowUse),
    schema: &TableSchema,
    slot: Slot,
    entry: &mut TableEntry<'_>,
) {
    let (steps, flags) = record::head(record);
    let header = RowHeader { version, steps, flags };
    let fill = |floats: &mut [f32]| {
        record::read_floats(record, floats);
        let rules = schema.rules();
        if rules.is_timed() {
            let notes_at = floats.len() - schema.shape().notes as usize;
            let notes = &mut floats[notes_at..];
            rules.write(notes, RowNotes { seconds: now.seconds, moment: now.moment, ..rules.read(notes) });
        }
    };
    if header.is_counting() {
        return fill(entry.table.set_header(slot, header));
    }
    let mut row = entry.table.row_mut(slot);
    *row.header_mut() = header;
    fill(row.floats_mut());
}
