//! Passes the records that one worker has loaded to the others, which would each pull them for the same step.
//!
//! ```text
//! hold u64 | clock u64 | for each table: number u32 | rows u32 | for each row: id u64 | its record
//! ```
//!
//! Only records that no step has changed since their load are passed: all workers have the others, or have evicted them.

use std::sync::Arc;

use bytes::{Buf, BufMut};
use evershard_proto::key::key_of;
use evershard_proto::record::{self, HEAD_WORDS};
use evershard_row::RowHeader;

use super::ResidentRows;
use super::loading::TableLoad;
use super::state::State;
use crate::{Error, Table};

const HEAD_BYTES: usize = HEAD_WORDS * size_of::<f32>();

impl ResidentRows {
    /// For [`ResidentRows::import`]. Ids that are not resident are left out.
    #[must_use]
    pub fn export(&self, wanted: &[(&Table, &[u64])]) -> Vec<u8> {
        let state = self.shared.lock();
        let mut bytes = Vec::new();
        let Some(hold) = state.hold else { return bytes };
        bytes.put_u64_le(hold);
        bytes.put_u64_le(state.clock);
        for (table, ids) in wanted {
            let number = table.number();
            let Some(rows) = state.cache.tables.get(&number) else { continue };
            let resident =
                ids.iter().filter_map(|id| Some((*id, rows.row(rows.slot_of(key_of(number, *id))?))));
            let unchanged = Vec::from_iter(resident.filter(|(_, (entry, _))| entry.changed_in == 0));
            bytes.put_u32_le(number);
            bytes.put_u32_le(unchanged.len() as u32);
            for (id, (entry, floats)) in unchanged {
                let stored = &floats[floats.len() - rows.layout.shape.stored_floats(entry.header())..];
                bytes.put_u64_le(id);
                let start = bytes.len();
                bytes.put_bytes(0, HEAD_BYTES + size_of_val(stored));
                record::write((entry.steps, entry.flags.into()), stored, &mut bytes[start..]);
            }
        }
        bytes
    }

    /// Adds those of another worker's records that are missing here, unless its hold or its clock differs.
    ///
    /// # Errors
    /// INVALID if they are damaged.
    pub fn import(&self, mut exported: &[u8]) -> Result<(), Error> {
        let mut state = self.shared.lock();
        let hold = exported.try_get_u64_le().ok();
        let clock = exported.try_get_u64_le().ok();
        if hold.is_none() || (hold, clock) != (state.hold, Some(state.clock)) || state.has_open_step {
            return Ok(());
        }
        let mut loads = Vec::new();
        let is_whole = claim(&mut state, exported, &mut loads).is_some();
        drop(state);
        loads.iter_mut().for_each(|load| load.finish(&self.shared, hold, is_whole));
        is_whole.then_some(()).ok_or_else(|| Error::invalid("another worker's rows are damaged"))
    }
}

/// Claims the ids that are neither resident nor being loaded. `None` if the bytes are damaged.
fn claim(state: &mut State, mut bytes: &[u8], loads: &mut Vec<TableLoad>) -> Option<()> {
    while !bytes.is_empty() {
        let number = bytes.try_get_u32_le().ok()?;
        let count = bytes.try_get_u32_le().ok()?;
        let rows = state.cache.tables.get_mut(&number)?;
        let shape = rows.layout.shape;
        let schema = Arc::clone(&rows.schema);
        let load =
            loads.push_mut(TableLoad { schema, ids: Vec::new(), headers: Vec::new(), floats: Vec::new() });
        for _ in 0..count {
            let id = bytes.try_get_u64_le().ok()?;
            let (steps, flags) = record::head(bytes.get(..HEAD_BYTES)?);
            let header = RowHeader { version: 0, steps, flags };
            let floats = shape.stored_floats(header);
            let record = bytes.split_off(..HEAD_BYTES + floats * size_of::<f32>())?;
            let key = key_of(number, id);
            if rows.slot_of(key).is_none() && rows.loading.insert(key) {
                let end = load.floats.len() + shape.floats();
                load.floats.resize(end, 0.0);
                record::read_floats(record, &mut load.floats[end - floats..]);
                load.ids.push(id);
                load.headers.push(header);
            }
        }
    }
    Some(())
}
