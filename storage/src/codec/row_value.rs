//! The value of a row in RocksDB.
//!
//! ```text
//! format 1  format 2
//! u8        u8        format
//! u32       u8        flags, below 2^7
//! u64       varint    version, below 2^56
//! u32       varint    steps
//! f32*      f32*      weights, state, notes; the notes alone of a counting record; none for a tombstone
//! ```
//!
//! The number of floats is not written: it follows from the length, and the table's schema says what it must be.
//! Not here: checksums (RocksDB keeps one a block), the key (`keyspace`).

use super::reader::{DecodeError, Reader};
use crate::table::RowHeader;

/// The longest header of any format.
const HEAD_BYTES: usize = 1 + 4 + 8 + 4;

/// How a row's header is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RowFormat {
    /// Format 1, which every release reads.
    #[default]
    Fixed = 1,
    /// Format 2, which needs cluster version 7.
    Compact = 2,
}

/// A row's value cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RowValueError {
    /// Of another version of Evershard.
    #[error("row format {found}, this build reads 1 and 2")]
    Format {
        /// What the value says.
        found: u8,
    },
    /// Not a row.
    #[error("row value: {0}")]
    Malformed(#[from] DecodeError),
}

/// Writes a row's value over `value`. A tombstone's floats are left out.
pub fn encode_row(format: RowFormat, header: RowHeader, floats: &[f32], value: &mut Vec<u8>) {
    let floats = if header.is_tombstone() { &[] } else { floats };
    value.clear();
    value.reserve(HEAD_BYTES + floats.len() * 4);
    value.push(format as u8);
    match format {
        RowFormat::Fixed => {
            value.extend_from_slice(&header.flags.to_le_bytes());
            value.extend_from_slice(&header.version.to_le_bytes());
            value.extend_from_slice(&header.steps.to_le_bytes());
        }
        RowFormat::Compact => {
            value.push(header.flags.to_le_bytes()[0]);
            put_varint(header.version, value);
            put_varint(header.steps.into(), value);
        }
    }
    let start = value.len();
    value.resize(start + floats.len() * 4, 0);
    for (bytes, float) in value[start..].as_chunks_mut().0.iter_mut().zip(floats) {
        *bytes = float.to_le_bytes();
    }
}

fn put_varint(mut number: u64, value: &mut Vec<u8>) {
    while number >= 0x80 {
        value.push(number as u8 | 0x80);
        number >>= 7;
    }
    value.push(number as u8);
}

/// A varint of at most 56 bits, in its shortest form.
fn varint(reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
    let mut number = 0;
    for shift in (0..56).step_by(7) {
        let byte = reader.u8(field)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte == 0 && shift > 0 {
            break;
        }
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(DecodeError::Invalid { field })
}

/// A value's header, and the bytes after it.
fn split(value: &[u8]) -> Result<(RowHeader, &[u8]), RowValueError> {
    let mut reader = Reader::new(value);
    let (flags, version, steps) = match reader.u8("format")? {
        1 => (reader.u32("flags")?, reader.u64("version")?, reader.u32("steps")?),
        2 => {
            let (flags, version) = (reader.u8("flags")?, varint(&mut reader, "version")?);
            let steps = u32::try_from(varint(&mut reader, "steps")?);
            (flags.into(), version, steps.map_err(|_| DecodeError::Invalid { field: "steps" })?)
        }
        found => return Err(RowValueError::Format { found }),
    };
    if flags > RowHeader::FLAGS_MAX {
        return Err(DecodeError::Invalid { field: "flags" }.into());
    }
    if version > RowHeader::VERSION_MAX {
        return Err(DecodeError::Invalid { field: "version" }.into());
    }
    Ok((RowHeader { version, steps, flags }, reader.rest()))
}

/// Reads a row's value; its floats are written over `floats`. NaN payloads are kept bit by bit.
///
/// # Errors
/// [`RowValueError`] when the bytes are not a row.
pub fn decode_row(value: &[u8], floats: &mut Vec<f32>) -> Result<RowHeader, RowValueError> {
    let (header, rest) = split(value)?;
    if !rest.len().is_multiple_of(4) || (header.is_tombstone() && !rest.is_empty()) {
        return Err(DecodeError::Invalid { field: "floats" }.into());
    }
    floats.clear();
    floats.extend(rest.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)));
    Ok(header)
}

/// The version of a row's or tombstone's value; `None` for what is no row.
#[must_use]
pub fn row_version(value: &[u8]) -> Option<u64> {
    split(value).ok().map(|(header, _)| header.version)
}

/// The version of a tombstone's value; `None` for a live row's, and for what is no row.
#[must_use]
pub fn tombstone_version(value: &[u8]) -> Option<u64> {
    let (header, rest) = split(value).ok()?;
    (header.is_tombstone() && rest.is_empty()).then_some(header.version)
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::golden;
    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_row_comes_back_bit_by_bit(format in formats(), version in 0..=RowHeader::VERSION_MAX, steps: u32, flags in 0..=RowHeader::FLAGS_MAX, bits in prop::collection::vec(any::<u32>(), 0..70)) {
            let header = RowHeader { version, steps, flags };
            let floats: Vec<f32> = bits.iter().map(|bits| f32::from_bits(*bits)).collect();
            let (mut value, mut back) = (Vec::new(), vec![1.0]);
            encode_row(format, header, &floats, &mut value);
            prop_assert_eq!(decode_row(&value, &mut back), Ok(header));
            let back: Vec<u32> = back.iter().map(|float| float.to_bits()).collect();
            prop_assert_eq!(back, if header.is_tombstone() { vec![] } else { bits });
            prop_assert_eq!(tombstone_version(&value), header.is_tombstone().then_some(version));
            prop_assert_eq!(row_version(&value), Some(version));
        }

        #[test]
        fn fuzz_row_value(bytes in bytes_or_damaged(row())) {
            let mut floats = Vec::new();
            let _ = (tombstone_version(&bytes), row_version(&bytes));
            if let Ok(header) = frugal(bytes.len(), || decode_row(&bytes, &mut floats)) {
                // What is read as a row is that row: writing it gives the same bytes.
                let mut again = Vec::new();
                let format = if bytes[0] == 1 { RowFormat::Fixed } else { RowFormat::Compact };
                encode_row(format, header, &floats, &mut again);
                prop_assert_eq!(again, bytes);
            }
        }
    }

    fn formats() -> impl Strategy<Value = RowFormat> {
        prop::sample::select(&[RowFormat::Fixed, RowFormat::Compact][..])
    }

    fn row() -> impl Strategy<Value = Vec<u8>> {
        let heads = (formats(), 0..=RowHeader::VERSION_MAX, any::<u32>(), 0..=RowHeader::FLAGS_MAX);
        (heads, prop::collection::vec(any::<f32>(), 0..20)).prop_map(
            |((format, version, steps, flags), floats)| {
                let mut value = Vec::new();
                encode_row(format, RowHeader { version, steps, flags }, &floats, &mut value);
                value
            },
        )
    }

    #[test]
    fn the_formats_stay_as_they_are() {
        for (format, name) in [(RowFormat::Fixed, "row-value-1.bin"), (RowFormat::Compact, "row-value-2.bin")]
        {
            let header = RowHeader { version: 0x0102, steps: 3, flags: 4 };
            let (mut value, mut floats) = (Vec::new(), Vec::new());
            encode_row(format, header, &[1.0, -2.0], &mut value);
            let value = golden(env!("CARGO_MANIFEST_DIR"), name, &value);
            assert_eq!(decode_row(&value, &mut floats), Ok(header));
            assert_eq!(floats, [1.0, -2.0]);
        }
    }

    #[test]
    fn the_format_is_as_documented() {
        let mut value = Vec::new();
        encode_row(
            RowFormat::Fixed,
            RowHeader { version: 0x0102, steps: 3, flags: 4 },
            &[1.0, -2.0],
            &mut value,
        );
        let expected = [
            1, 4, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0x00, 0x00, 0x80, 0x3f, 0x00, 0x00, 0x00, 0xc0,
        ];
        assert_eq!(value, expected);
    }

    #[test]
    fn other_formats_and_cut_values_are_refused() {
        let mut value = Vec::new();
        encode_row(RowFormat::Fixed, RowHeader { version: 1, steps: 0, flags: 0 }, &[1.0], &mut value);
        let mut floats = Vec::new();
        for cut in 0..value.len() {
            // A cut at a float's boundary is a shorter row: the schema finds that, not the codec.
            if cut != HEAD_BYTES {
                assert!(decode_row(&value[..cut], &mut floats).is_err(), "cut at {cut}");
            }
        }
        value[0] = 3;
        assert_eq!(decode_row(&value, &mut floats), Err(RowValueError::Format { found: 3 }));
    }
}
