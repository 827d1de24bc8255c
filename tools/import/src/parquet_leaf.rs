//! Decodes one leaf column of one Parquet row group by its logical type.

use std::io::{BufReader, Read};
use std::sync::Arc;

use bytes::Bytes;
use half::f16;
use parquet::basic::{ConvertedType, LogicalType, Type};
use parquet::column::reader::{ColumnReader, get_column_reader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor};

use super::blob::{Blob, Section};
use super::cell::{Cell, Convert, uuid};
use super::field::Kind;

/// Values in one read of rows. A few run-length encoded bytes can declare billions.
const READ_VALUES_MAX: u64 = 1 << 21;
const TOO_WIDE: &str = "a row has millions of values";

impl Length for Blob {
    fn len(&self) -> u64 {
        self.bytes
    }
}

impl ChunkReader for Blob {
    type T = BufReader<Section>;

    fn get_read(&self, start: u64) -> Result<Self::T> {
        Ok(BufReader::new(self.slice(start, self.bytes.saturating_sub(start))?.section()?))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        let mut section = self.slice(start, length as u64)?.section()?;
        let mut bytes = vec![0; length];
        section.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

pub(crate) fn wrong(reason: impl Into<String>) -> ParquetError {
    ParquetError::General(reason.into())
}

pub(crate) fn kind_of(column: &ColumnDescriptor) -> Kind {
    use ConvertedType::*;
    match (column.physical_type(), column.converted_type(), column.logical_type_ref()) {
        (_, DECIMAL, _) if column.type_scale() == 0 => Kind::Int,
        (_, DECIMAL, _) | (Type::FLOAT | Type::DOUBLE, ..) | (.., Some(LogicalType::Float16)) => Kind::Float,
        (Type::INT32 | Type::INT64, NONE, None)
        | (_, INT_8 | INT_16 | INT_32 | INT_64 | UINT_8 | UINT_16 | UINT_32 | UINT_64, _) => Kind::Int,
        (Type::BYTE_ARRAY | Type::FIXED_LEN_BYTE_ARRAY, ..) => Kind::Text,
        _ => Kind::Other,
    }
}

fn scaled(value: i128, column: &ColumnDescriptor) -> Result<Cell<'static>> {
    if column.converted_type() != ConvertedType::DECIMAL {
        return Ok(Cell::Int(value));
    }
    let unit = 10_i128
        .checked_pow(column.type_scale().try_into()?)
        .ok_or_else(|| wrong("a decimal has more than 38 digits"))?;
    // No precision: rounding must not turn a fraction into an id.
    Ok(if value % unit == 0 { Cell::Int(value / unit) } else { Cell::Float(value as f64 / unit as f64, 0) })
}

fn from_bytes<'a>(raw: &'a [u8], column: &ColumnDescriptor) -> Result<Cell<'a>> {
    if column.converted_type() == ConvertedType::DECIMAL {
        let sign = -i128::from(raw.first().is_some_and(|byte| *byte >= 0x80));
        let value =
            raw.iter().try_fold(sign, |value, byte| Some(value.checked_mul(256)? + i128::from(*byte)));
        return scaled(value.ok_or_else(|| wrong("a decimal has more than 38 digits"))?, column);
    }
    Ok(match (column.logical_type_ref(), raw.try_into()) {
        (Some(LogicalType::Float16), Ok(raw)) => {
            Cell::Float(f16::from_le_bytes(raw).into(), f16::MANTISSA_DIGITS)
        }
        _ => Cell::Text(raw),
    })
}

pub(crate) struct Leaf {
    column: ColumnDescPtr,
    reader: ColumnReader,
}

impl Leaf {
    pub(crate) fn open(blob: &Blob, group: &RowGroupMetaData, place: usize) -> Result<Self> {
        let chunk = group.column(place);
        // Some writers store 0 if there is no dictionary.
        let dictionary = chunk.dictionary_page_offset().filter(|offset| *offset != 0);
        // The crate panics at a negative range.
        blob.slice(
            dictionary.unwrap_or(chunk.data_page_offset()).try_into()?,
            chunk.compressed_size().try_into()?,
        )?;
        let rows = u64::try_from(group.num_rows())?;
        if u64::try_from(chunk.num_values())? > rows.saturating_mul(READ_VALUES_MAX) {
            return Err(wrong(TOO_WIDE));
        }
        let chunk = chunk.clone().into_builder().set_dictionary_page_offset(dictionary).build()?;
        let pages = SerializedPageReader::new(Arc::new(blob.clone()), &chunk, rows as usize, None)?;
        let column = chunk.column_descr_ptr();
        Ok(Leaf { reader: get_column_reader(column.clone(), Box::new(pages)), column })
    }

    /// The values of the next `rows` rows, and how many each row has. A null or empty row has none.
    pub(crate) fn read<T>(&mut self, rows: usize, convert: Convert<T>) -> Result<(Vec<T>, Vec<usize>)> {
        let (column, mut definitions, mut repetitions) = (&*self.column, Vec::new(), Vec::new());
        let is_unsigned = matches!(column.converted_type(), ConvertedType::UINT_32 | ConvertedType::UINT_64);
        // A few lists at a time, because each can be far longer than the first.
        let step = if column.max_rep_level() > 0 { 2 } else { rows };
        macro_rules! decode {
            ($reader:ident, $raw:ident => $cell:expr) => {{
                let mut stored = Vec::new();
                for start in (0..rows).step_by(step) {
                    let count = step.min(rows - start);
                    $reader.read_records(
                        count,
                        Some(&mut definitions),
                        Some(&mut repetitions),
                        &mut stored,
                    )?;
                    if repetitions.len() as u64 > READ_VALUES_MAX {
                        return Err(wrong(TOO_WIDE));
                    }
                }
                stored.iter().map(|$raw| convert($cell).map_err(wrong)).collect::<Result<Vec<T>>>()?
            }};
        }
        let values = match &mut self.reader {
            ColumnReader::FloatColumnReader(r) => {
                decode!(r, v => Cell::Float((*v).into(), f32::MANTISSA_DIGITS))
            }
            ColumnReader::DoubleColumnReader(r) => decode!(r, v => Cell::Float(*v, f64::MANTISSA_DIGITS)),
            ColumnReader::Int32ColumnReader(r) if is_unsigned => {
                decode!(r, v => Cell::Int(v.cast_unsigned().into()))
            }
            ColumnReader::Int64ColumnReader(r) if is_unsigned => {
                decode!(r, v => Cell::Int(v.cast_unsigned().into()))
            }
            ColumnReader::Int32ColumnReader(r) => decode!(r, v => scaled((*v).into(), column)?),
            ColumnReader::Int64ColumnReader(r) => decode!(r, v => scaled((*v).into(), column)?),
            ColumnReader::ByteArrayColumnReader(r) => decode!(r, v => from_bytes(v.data(), column)?),
            ColumnReader::FixedLenByteArrayColumnReader(r)
                if column.logical_type_ref() == Some(&LogicalType::Uuid) =>
            {
                decode!(r, v => Cell::Text(uuid(v.data()).as_bytes()))
            }
            ColumnReader::FixedLenByteArrayColumnReader(r) => decode!(r, v => from_bytes(v.data(), column)?),
            ColumnReader::BoolColumnReader(_) | ColumnReader::Int96ColumnReader(_) => {
                return Err(wrong("it holds no numbers"));
            }
        };
        let mut lengths = Vec::new();
        for at in 0..values.len().max(definitions.len()) {
            let is_present = definitions.get(at).is_none_or(|level| *level == column.max_def_level());
            match lengths.last_mut() {
                _ if repetitions.get(at).is_none_or(|level| *level == 0) => {
                    lengths.push(usize::from(is_present))
                }
                Some(length @ 1..) if is_present => *length += 1,
                _ => return Err(wrong("a list contains a null")),
            }
        }
        if lengths.len() != rows || lengths.iter().sum::<usize>() != values.len() {
            return Err(wrong("a row group has fewer rows than it declares"));
        }
        Ok((values, lengths))
    }
}
