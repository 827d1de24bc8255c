//! The index of a frame, which pandas describes in the metadata of Parquet and Arrow files.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use super::ImportError;
use super::cell::{Cell, Convert};
use super::chunks::{self, Chunks};
use super::field::{Decode, Field, Kind};

#[derive(Default, Deserialize)]
struct Metadata {
    index_columns: Vec<Value>,
}

/// Marks the columns of a named index as keys, and adds an index that is not stored as a column.
pub(crate) fn apply_index(metadata: Option<&str>, fields: &mut Vec<Field>) {
    let metadata: Metadata = metadata.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    for entry in metadata.index_columns {
        if let Some(range) = RangeIndex::field(&entry) {
            if fields.iter().all(|field| field.name != range.name) {
                fields.insert(0, range);
            }
        } else if let Some(field) = fields.iter_mut().find(|field| entry == field.name) {
            field.is_key = !field.name.starts_with("__index_level_");
        }
    }
}

/// An evenly spaced pandas index, which exists only in the file's metadata.
#[derive(Debug, Deserialize)]
struct RangeIndex {
    name: Value,
    start: i64,
    stop: i64,
    step: std::num::NonZeroI64,
}

impl RangeIndex {
    fn field(entry: &Value) -> Option<Field> {
        let range = RangeIndex::deserialize(entry).ok()?;
        let name = range.name.as_str().unwrap_or("__index_level_0__").to_owned();
        let (shape, is_key) = (vec![range.count()], !range.name.is_null());
        Some(Field { name, kind: Kind::Int, shape, is_key, source: Arc::new(range) })
    }

    fn count(&self) -> u64 {
        self.stop.abs_diff(self.start).div_ceil(self.step.get().unsigned_abs())
    }
}

impl Decode for RangeIndex {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        let (start, step) = (i128::from(self.start), i128::from(self.step.get()));
        let mut values = (0..self.count()).map(move |row| convert(Cell::Int(start + i128::from(row) * step)));
        Ok(chunks::from_fn(move || {
            values.by_ref().take(chunk).collect::<Result<_, _>>().map_err(ImportError::Input)
        }))
    }
}
