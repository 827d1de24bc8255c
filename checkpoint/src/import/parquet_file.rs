//! The fields of a Parquet file: scalar columns, lists, Spark ML vectors and a pandas index.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use evershard_proto::limits::DIM_MAX;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use serde::Deserialize;
use serde_json::Value;

use super::ImportError;
use super::cell::{self, Cell, Convert};
use super::chunks::{self, CHUNK, Chunks};
use super::error::{failed, malformed};
use super::field::{Field, InputFile, Kind, Source};
use super::parquet_leaf::{Leaf, kind_of, wrong};

const SPARK_VECTOR: [&str; 4] = ["type", "size", "indices", "values"];

pub(super) fn open(path: &Path) -> Result<InputFile, ImportError> {
    let file = File::open(path).map_err(failed(path, "open"))?;
    let metadata = ParquetMetaDataReader::new()
        .parse_and_finish(&file)
        .map_err(|error| malformed(path, error.to_string()))?;
    let metadata = Arc::new(metadata);
    let text = |key: &str| {
        metadata.file_metadata().key_value_metadata()?.iter().find(|entry| entry.key == key)?.value.clone()
    };
    let json =
        |key: &str| text(key).and_then(|text| serde_json::from_str::<Value>(&text).ok()).unwrap_or_default();
    let rows = metadata
        .row_groups()
        .iter()
        .try_fold(0_u64, |rows, group| rows.checked_add(group.num_rows().try_into().ok()?));
    let rows = rows.ok_or_else(|| malformed(path, "a row group has an invalid row count"))?;
    let index = json("pandas")["index_columns"].as_array().cloned().unwrap_or_default();
    let tensor_shape = Vec::<u64>::deserialize(json("shape")).ok();
    let tensor_shape =
        tensor_shape.filter(|shape| shape.iter().copied().try_fold(1, u64::checked_mul) == Some(rows));

    let mut fields: Vec<Field> = index.iter().filter_map(RangeIndex::field).collect();
    let leaves: Vec<_> = metadata.file_metadata().schema_descr().columns().iter().enumerate().collect();
    for members in leaves.chunk_by(|(_, a), (_, b)| {
        a.path().parts().len() > 1 && a.path().parts().first() == b.path().parts().first()
    }) {
        let is_spark = members.iter().filter_map(|(_, leaf)| leaf.path().parts().get(1)).eq(SPARK_VECTOR);
        let members = if is_spark { &members[3..] } else { members };
        for &(place, leaf) in members {
            let name = if members.len() == 1 { leaf.path().parts()[0].clone() } else { leaf.path().string() };
            let kind = if leaf.max_rep_level() > 1 { Kind::Other } else { kind_of(leaf) };
            let mut column = Column {
                path: path.into(),
                metadata: metadata.clone(),
                name: name.clone(),
                place,
                kind,
                is_spark,
                width: None,
            };
            let shape = if leaf.max_rep_level() == 0 {
                column.width = Some(1);
                tensor_shape.clone().unwrap_or(vec![rows])
            } else {
                // An error shows when the column is chosen and read.
                let first = column.read(|_| Ok(())).next().and_then(Result::ok).map(|row| row.len() as u64);
                let width = first.or_else(|| json(&format!("{name}.values")).as_u64()).unwrap_or(1);
                column.width = Some(width as usize);
                vec![rows, width]
            };
            let is_key = index.iter().any(|entry| *entry == name) && !name.starts_with("__index_level_");
            fields.retain(|field| !(field.is_key && field.name == name));
            fields.push(Field { name, kind, shape, is_key, source: Arc::new(column) });
        }
    }
    Ok(InputFile {
        path: path.into(),
        fields,
        is_tabular: true,
        table: text("evershard.table"),
        notes: Vec::new(),
    })
}

#[derive(Debug, Clone)]
struct Column {
    path: PathBuf,
    metadata: Arc<ParquetMetaData>,
    name: String,
    /// The leaf with the values. In a Spark vector, the sizes and indices precede it.
    place: usize,
    kind: Kind,
    is_spark: bool,
    /// Values per row. While it is unknown, a chunk is one row.
    width: Option<usize>,
}

impl Column {
    fn read<T: Copy + Default + Send + 'static>(&self, convert: Convert<T>) -> Chunks<T> {
        let groups = std::iter::repeat(self.clone()).zip(0..self.metadata.num_row_groups());
        chunks::concat(groups.map(move |(column, group)| {
            let mut left = column.metadata.row_group(group).num_rows() as usize;
            let mut leaves = Vec::new();
            Ok(chunks::from_fn(move || {
                let rows = column.width.map_or(1, |width| CHUNK.div_ceil(width.max(1))).min(left);
                left -= rows;
                let read = if rows == 0 {
                    Ok(Vec::new())
                } else {
                    column.read_rows(group, &mut leaves, rows, convert)
                };
                read.map_err(|error| malformed(&column.path, format!("column {}: {error}", column.name)))
            }))
        }))
    }

    fn read_rows<T: Copy + Default>(
        &self,
        group: usize,
        leaves: &mut Vec<Leaf>,
        rows: usize,
        convert: Convert<T>,
    ) -> Result<Vec<T>, ParquetError> {
        if self.kind == Kind::Other {
            return Err(wrong("its type is not a number, a string or a flat list of numbers"));
        }
        for back in leaves.len()..if self.is_spark { 3 } else { 1 } {
            leaves.push(Leaf::open(
                File::open(&self.path)?,
                self.metadata.row_group(group),
                self.place - back,
            )?);
        }
        let check = |length: usize| match self.width {
            _ if length == 0 => Err(wrong("a row is null or empty")),
            Some(width) if width != length => {
                Err(wrong(format!("a row has {length} values, and the first has {width}")))
            }
            _ => Ok(()),
        };
        let (values, lengths) = leaves[0].read(rows, convert)?;
        let [_, indices, sizes] = &mut leaves[..] else {
            return lengths.into_iter().try_for_each(check).map(|()| values);
        };
        let ((indices, index_counts), (sizes, size_counts)) =
            (indices.read(rows, cell::id)?, sizes.read(rows, cell::id)?);
        let (mut values, mut indices, mut sizes, mut out) =
            (values.into_iter(), indices.into_iter(), sizes.into_iter(), Vec::new());
        for ((length, index_count), size_count) in lengths.into_iter().zip(index_counts).zip(size_counts) {
            let (start, row) = (out.len(), values.by_ref().take(length));
            match sizes.by_ref().take(size_count).last() {
                Some(size) if index_count == length && size <= DIM_MAX.into() => {
                    out.resize(start + size as usize, T::default());
                    for (value, index) in row.zip(&mut indices) {
                        *out[start..]
                            .get_mut(index as usize)
                            .ok_or_else(|| wrong("a sparse index is out of range"))? = value;
                    }
                }
                _ if index_count == 0 => out.extend(row),
                _ => return Err(wrong("a sparse vector is inconsistent or too wide")),
            }
            check(out.len() - start)?;
        }
        Ok(out)
    }
}

impl Source for Column {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        // In a string column, nothing tells a decimal comma from a thousands separator.
        Ok(self.read(|cell| {
            if matches!(cell, Cell::Text(_)) {
                Err("it holds strings, not numbers".into())
            } else {
                cell::weight(cell)
            }
        }))
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        Ok(self.read(convert))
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

    fn read<T: 'static>(&self, convert: Convert<T>) -> Chunks<T> {
        let (start, step) = (i128::from(self.start), i128::from(self.step.get()));
        let mut values = (0..self.count()).map(move |row| convert(Cell::Int(start + i128::from(row) * step)));
        chunks::from_fn(move || {
            values.by_ref().take(CHUNK).collect::<Result<_, _>>().map_err(ImportError::Input)
        })
    }
}

impl Source for RangeIndex {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        Ok(self.read(cell::weight))
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        Ok(self.read(convert))
    }
}
