//! Parquet: a file a table, not compressed: floats of a model do not get shorter by it.
//!
//! A sparse table has a row each, whose vectors are lists of `dim` floats. A dense tensor has a row an element, in row-major order: its blocks
//! come in no order, so they are spooled to a file first. Its shape is in the metadata of the file (`shape`, JSON), and so is how long the
//! lists of a column are (`vector.values`).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use evershard_proto::tensor::TensorLayout;
use parquet::data_type::{FloatType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::ColumnPath;

use super::out::{OutDir, failed, file_name};
use super::plan::{Column, TablePlan, Tensor};
use super::regions::{Region, TableRegions};
use super::rows::RowSink;
use super::{ExportError, ExportOptions, Source, rows};

/// Bytes of floats of a group of rows, about: as many are in memory.
const GROUP_BYTES: usize = 16 << 20;
/// Floats that are encoded at a time.
const FLOATS_AT_ONCE: usize = 1 << 16;

/// What a column of a file is called: as the tensor, without the table's name.
fn column_name(plan: &TablePlan, tensor: &Tensor) -> String {
    match tensor.name.strip_prefix(&plan.name).unwrap_or_default() {
        "" if plan.is_removals => "id".to_owned(),
        "" => "value".to_owned(),
        ".ids" => "id".to_owned(),
        ".vectors" => "vector".to_owned(),
        other => other.rsplit('.').next().unwrap_or(other).to_owned(),
    }
}

/// A column of a group of rows on its way.
enum Values {
    Words(Vec<i64>),
    Floats(Vec<f32>),
    /// Lists of `width` floats.
    Lists {
        floats: Vec<f32>,
        width: usize,
    },
}

/// A table's file.
struct TableFile {
    writer: SerializedFileWriter<File>,
    path: PathBuf,
    columns: Vec<(Column, Values)>,
    /// Of the floats that wait.
    bytes: usize,
}

impl TableFile {
    fn new(source: Source<'_>, plan: &TablePlan, out: &mut OutDir) -> Result<Self, ExportError> {
        let (file, path) = out.file(&format!("{}.parquet", file_name(&plan.name)))?;
        let file = file.try_clone().map_err(failed(&path, "open"))?;
        let (mut fields, mut columns, mut widths) = (Vec::new(), Vec::new(), Vec::new());
        for (column, tensor) in plan.tensors() {
            let name = column_name(plan, &tensor);
            let (field, values) = match column {
                Column::Ids if tensor.dtype == super::Dtype::U64 => {
                    (format!("required int64 {name} (INTEGER(64,false));"), Values::Words(Vec::new()))
                }
                Column::Ids | Column::Steps => (format!("required int64 {name};"), Values::Words(Vec::new())),
                Column::Floats { .. } if plan.layout.is_some() => {
                    (format!("required float {name};"), Values::Floats(Vec::new()))
                }
                Column::Floats { count, .. } => {
                    widths.push(KeyValue::new(format!("{name}.values"), count.to_string()));
                    let field = format!(
                        "required group {name} (LIST) {{ repeated group list {{ required float element; }} }}"
                    );
                    (field, Values::Lists { floats: Vec::new(), width: count })
                }
            };
            fields.push(field);
            columns.push((column, values));
        }
        let wrong = |error: ParquetError| encoder(&path, &error);
        let schema =
            parse_message_type(&format!("message table {{ {} }}", fields.join(" "))).map_err(wrong)?;
        let mut metadata = vec![
            KeyValue::new("evershard.checkpoint".to_owned(), source.content.name.to_string()),
            KeyValue::new("evershard.table".to_owned(), plan.name.clone()),
        ];
        // Of a table without rows nothing else says it.
        metadata.append(&mut widths);
        if plan.layout.is_some() {
            metadata.push(KeyValue::new("shape".to_owned(), format!("{:?}", plan.shape())));
        }
        let properties = WriterProperties::builder()
            .set_created_by("evershard".to_owned())
            .set_key_value_metadata(Some(metadata))
            .set_dictionary_enabled(false)
            .set_column_dictionary_enabled(ColumnPath::from("steps"), true)
            .set_statistics_enabled(EnabledStatistics::None)
            .build();
        let writer =
            SerializedFileWriter::new(file, Arc::new(schema), Arc::new(properties)).map_err(wrong)?;
        Ok(TableFile { writer, path, columns, bytes: 0 })
    }

    /// Writes what waits as a group of rows.
    fn end_group(&mut self) -> Result<(), ExportError> {
        let path = self.path.clone();
        let wrong = |error: ParquetError| encoder(&path, &error);
        let mut group = self.writer.next_row_group().map_err(wrong)?;
        for (_, values) in &mut self.columns {
            let Some(mut column) = group.next_column().map_err(wrong)? else { break };
            match values {
                Values::Words(words) => {
                    column.typed::<Int64Type>().write_batch(words, None, None).map_err(wrong)?;
                    words.clear();
                }
                Values::Floats(floats) => {
                    column.typed::<FloatType>().write_batch(floats, None, None).map_err(wrong)?;
                    floats.clear();
                }
                Values::Lists { floats, width } => {
                    // Whole rows at a time: the first float of a row begins a list, the others go on with it.
                    let rows = (FLOATS_AT_ONCE / *width).max(1);
                    let defined = vec![1; rows * *width];
                    let repeated: Vec<i16> =
                        (0..rows * *width).map(|at| i16::from(at % *width != 0)).collect();
                    for some in floats.chunks(rows * *width) {
                        let levels = (Some(&defined[..some.len()]), Some(&repeated[..some.len()]));
                        column.typed::<FloatType>().write_batch(some, levels.0, levels.1).map_err(wrong)?;
                    }
                    floats.clear();
                }
            }
            column.close().map_err(wrong)?;
        }
        group.close().map_err(wrong)?;
        self.bytes = 0;
        Ok(())
    }

    fn finish(mut self) -> Result<(), ExportError> {
        if self.bytes > 0 {
            self.end_group()?;
        }
        let path = self.path.clone();
        self.writer.close().map(drop).map_err(|error| encoder(&path, &error))
    }
}

impl RowSink for TableFile {
    fn row(&mut self, id: u64, steps: u32, floats: &[f32]) -> Result<(), ExportError> {
        for (column, values) in &mut self.columns {
            match (column, values) {
                (Column::Ids, Values::Words(words)) => words.push(id as i64),
                (Column::Steps, Values::Words(words)) => words.push(steps.into()),
                (Column::Floats { start, count, .. }, Values::Lists { floats: all, .. }) => {
                    all.extend_from_slice(&floats[*start..*start + *count]);
                }
                _ => {}
            }
        }
        self.bytes += size_of_val(floats) + 16;
        if self.bytes >= GROUP_BYTES { self.end_group() } else { Ok(()) }
    }
}

/// A dense tensor that was spooled: its columns, each in a file of its own.
struct Spooled {
    layout: TensorLayout,
    files: Vec<(Arc<File>, PathBuf)>,
}

impl Spooled {
    fn bytes(&self, number: usize, at: u64, bytes: u64) -> Result<Vec<u8>, ExportError> {
        let (file, part) = &self.files[number];
        let mut found = vec![0; bytes as usize];
        file.read_exact_at(&mut found, at).map_err(failed(part, "read"))?;
        Ok(found)
    }

    /// Takes the elements to the file, in their order.
    fn copy(&self, file: &mut TableFile) -> Result<(), ExportError> {
        let (elements, dim) = (self.layout.elements(), u64::from(self.layout.dim()));
        // Whole blocks at a time.
        let at_once = (GROUP_BYTES as u64 / 4 / dim).max(1) * dim;
        for first in (0..elements).step_by(at_once as usize) {
            let count = at_once.min(elements - first);
            for number in 0..file.columns.len() {
                match &mut file.columns[number].1 {
                    Values::Floats(floats) => {
                        let bytes = self.bytes(number, 4 * first, 4 * count)?;
                        floats.extend(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes));
                    }
                    Values::Words(steps) => {
                        let (block, blocks) = (first / dim, count.div_ceil(dim));
                        let bytes = self.bytes(number, 8 * block, 8 * blocks)?;
                        for (block, &word) in (block..).zip(bytes.as_chunks().0) {
                            let elements = self.layout.valid(block);
                            steps.extend(std::iter::repeat_n(i64::from_le_bytes(word), elements));
                        }
                    }
                    Values::Lists { .. } => {}
                }
            }
            file.end_group()?;
        }
        Ok(())
    }
}

pub(super) async fn write(
    source: Source<'_>,
    plans: &[TablePlan],
    out: &mut OutDir,
    _: &ExportOptions,
    tell: &mut impl FnMut(u64),
) -> Result<(), ExportError> {
    for plan in plans {
        let mut file = TableFile::new(source, plan, out)?;
        let Some(layout) = plan.layout else {
            rows::read(source, plan, &mut file, tell).await?;
            file.finish()?;
            continue;
        };
        let (mut columns, mut files) = (Vec::new(), Vec::new());
        for (number, (column, tensor)) in plan.tensors().into_iter().enumerate() {
            let (spool, part) = out.spool(&format!("{}.{number}", file_name(&plan.name)))?;
            spool.set_len(tensor.bytes()).map_err(failed(&part, "lengthen"))?;
            columns.push((column, Region::new(spool.clone(), part.clone(), 0)));
            files.push((spool, part));
        }
        let mut blocks = TableRegions::new(plan, columns);
        rows::read(source, plan, &mut blocks, tell).await?;
        blocks.finish(plan)?;
        Spooled { layout, files }.copy(&mut file)?;
        file.finish()?;
        out.remove_spools()?;
    }
    Ok(())
}

fn encoder(path: &Path, error: &ParquetError) -> ExportError {
    ExportError::Encoder { path: path.to_owned(), reason: error.to_string() }
}
