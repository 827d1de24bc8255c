//! Reads the whole records of some keys, from memory and from the disk, without changing what is in memory.

use evershard_model::TableSchema;
use evershard_storage::table::{Probe, RowRef, Table};

use super::{Fetched, Rows, ShardError, cold};

/// Gives `take` the position of each key that has a record or a tombstone, with that and whether it has expired. Positions come
/// in any order. Blocks on the disk if it `may_read_disk`.
///
/// Returns false if what was taken is of no use: some records are on the disk and may not be read, or meanwhile the table was
/// cleared, dropped or replaced by a snapshot, or more of it has expired.
pub(crate) fn visit_records(
    rows: &Rows,
    schema: &TableSchema,
    keys: &[u64],
    may_read_disk: bool,
    mut take: impl FnMut(usize, RowRef<'_>, bool),
) -> Result<bool, ShardError> {
    let (number, shape) = (schema.number(), schema.shape());
    let contents = || {
        let set = rows.read();
        set.table(number).map(|table| (table.expired_below, set.generation(), set.floor(number)))
    };
    let Some(before) = contents() else { return Ok(false) };
    let mut take = |at, row: RowRef<'_>| take(at, row, schema.rules().is_expired(row.notes(), before.0));
    let mut on_disk = Vec::new();
    for (batch, keys) in keys.chunks(Table::BATCH).enumerate() {
        let set = rows.read();
        let Some(table) = set.table(number) else { return Ok(false) };
        let probe = Probe::new(table, keys, shape.floats());
        for (offset, key) in keys.iter().enumerate() {
            let at = batch * Table::BATCH + offset;
            match probe.slot(table, offset) {
                Some(slot) => take(at, table.row(slot)),
                None if !table.is_whole() && table.may_be_on_disk(*key) => on_disk.push(at),
                None => {}
            }
        }
    }
    if !on_disk.is_empty() {
        if !may_read_disk {
            return Ok(false);
        }
        let keys = Vec::from_iter(on_disk.iter().map(|at| keys[*at]));
        let mut fetched = Fetched::default();
        cold::fetch(rows, number, shape, &keys, &mut fetched)?;
        for (position, header, floats) in fetched.iter() {
            take(on_disk[position], RowRef::from_parts(header, floats, shape));
        }
    }
    Ok(contents() == Some(before) && rows.ready())
}
