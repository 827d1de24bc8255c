//! The fields of a Parquet file: scalar columns, lists, Spark ML vectors and a pandas index.

use std::sync::Arc;

use evershard_proto::limits::DIM_MAX;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use serde::Deserialize;
use serde_json::Value;

use super::blob::Blob;
use super::cell::{self, Convert};
use super::chunks::{self, Chunks};
use super::error::malformed;
use super::field::{Decode, Field, InputFile, Kind};
use super::parquet_leaf::{Leaf, kind_of, wrong};
use super::unread::{Holds, Unread};
use super::{ImportError, pandas};

const SPARK_VECTOR: [&str; 4] = ["type", "size", "indices", "values"];

pub(crate) fn open(blob: &Blob) -> Result<InputFile, ImportError> {
    let path = &blob.path;
    let metadata = ParquetMetaDataReader::new().parse_and_finish(blob).map_err(|error| {
        malformed(path, format!("{error}. If other tools read the file, write it again with PyArrow"))
    })?;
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
    let tensor_shape = Vec::<u64>::deserialize(json("shape")).ok();
    let tensor_shape =
        tensor_shape.filter(|shape| shape.iter().copied().try_fold(1, u64::checked_mul) == Some(rows));

    let (mut fields, mut unread) = (Vec::new(), Vec::new());
    let leaves: Vec<_> = metadata.file_metadata().schema_descr().columns().iter().enumerate().collect();
    for members in leaves.chunk_by(|(_, a), (_, b)| {
        a.path().parts().len() > 1 && a.path().parts().first() == b.path().parts().first()
    }) {
        let is_spark = members.iter().filter_map(|(_, leaf)| leaf.path().parts().get(1)).eq(SPARK_VECTOR);
        let members = if is_spark { &members[3..] } else { members };
        for &(place, leaf) in members {
            let name = if members.len() == 1 { leaf.path().parts()[0].clone() } else { leaf.path().string() };
            let kind = if leaf.max_rep_level() > 1 { Kind::Other } else { kind_of(leaf) };
            if leaf.max_rep_level() > 1 && kind_of(leaf) == Kind::Float {
                unread.push(Unread {
                    name: name.clone(),
                    what: "a nested list",
                    rows: rows..=rows,
                    holds: Holds::Vectors,
                });
            }
            let mut column = Column {
                blob: blob.clone(),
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
            } else if kind == Kind::Text {
                // A list of strings is neither ids nor vectors, and its first page can be huge.
                vec![rows, 0]
            } else {
                // An error shows when the column is chosen and read.
                let first =
                    column.read(|_| Ok(()), 1).next().and_then(Result::ok).map(|row| row.len() as u64);
                let width = first.or_else(|| json(&format!("{name}.values")).as_u64()).unwrap_or(1);
                column.width = Some(width as usize);
                vec![rows, width]
            };
            fields.push(Field { name, kind, shape, is_key: false, source: Arc::new(column) });
        }
    }
    pandas::apply_index(text("pandas").as_deref(), &mut fields);
    Ok(InputFile {
        path: path.into(),
        fields,
        is_tabular: true,
        unread,
        table: text("evershard.table"),
        ..InputFile::default()
    })
}

#[derive(Debug, Clone)]
struct Column {
    blob: Blob,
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
    fn read<T: Clone + Default + Send + 'static>(&self, convert: Convert<T>, chunk: usize) -> Chunks<T> {
        let groups = std::iter::repeat(self.clone()).zip(0..self.metadata.num_row_groups());
        chunks::concat(groups.map(move |(column, group)| {
            let mut left = column.metadata.row_group(group).num_rows() as usize;
            let mut leaves = Vec::new();
            Ok(chunks::from_fn(move || {
                let rows = column.width.map_or(1, |width| chunk.div_ceil(width.max(1))).min(left);
                left -= rows;
                let read = if rows == 0 {
                    Ok(Vec::new())
                } else {
                    column.read_rows(group, &mut leaves, rows, convert)
                };
                read.map_err(|error| malformed(&column.blob.path, format!("column {}: {error}", column.name)))
            }))
        }))
    }

    fn read_rows<T: Clone + Default>(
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
            leaves.push(Leaf::open(&self.blob, self.metadata.row_group(group), self.place - back)?);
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

impl Decode for Column {
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError> {
        // Strings keep their pages in memory until they are converted.
        Ok(self.read(convert, if self.kind == Kind::Text { chunk.min(1024) } else { chunk }))
    }
}
