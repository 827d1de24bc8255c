//! Reads the metadata of a Parquet file.
//!
//! Some writers put private fields into the column metadata, under numbers that the format later assigned. Thrift says to
//! skip a field of an unexpected type, and the `parquet` crate does not. Such fields are renumbered here, so that it does.

use parquet::errors::Result;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::ChunkReader;

use super::blob::Blob;
use super::parquet_input::{Input, PAGE_BYTES_MAX};

/// The field numbers of `row_groups`, `columns` and `meta_data`.
const COLUMN_METADATA: [u64; 3] = [4, 1, 3];
/// From this field on, the column metadata has only statistics and indexes, which import does not use.
const FIRST_UNUSED: u64 = 12;
const DEPTH_MAX: usize = 16;
const STRUCT: u8 = 12;

pub(crate) fn read(blob: &Blob) -> Result<ParquetMetaData> {
    let file = Input { blob: blob.clone(), page_bytes: None, bytes_max: PAGE_BYTES_MAX };
    ParquetMetaDataReader::new()
        .parse_and_finish(&file)
        .or_else(|error| without_unused_fields(&file).ok_or(error))
}

fn without_unused_fields(file: &Input) -> Option<ParquetMetaData> {
    let end = file.blob.bytes.checked_sub(8)?;
    let length = u32::from_le_bytes(file.get_bytes(end, 8).ok()?.strip_suffix(b"PAR1")?.try_into().ok()?);
    let mut footer = Vec::from(file.get_bytes(end.checked_sub(length.into())?, length as usize).ok()?);
    renumber(&mut footer.iter_mut(), STRUCT, &mut Vec::new())?;
    ParquetMetaDataReader::decode_metadata(&footer).ok()
}

type Rest<'a> = std::slice::IterMut<'a, u8>;

fn varint(rest: &mut Rest<'_>) -> Option<u64> {
    let mut value = 0;
    rest.zip((0..64).step_by(7)).find_map(|(byte, shift)| {
        value |= u64::from(*byte & 0x7f) << shift;
        (*byte < 0x80).then_some(value)
    })
}

/// Walks one value of Thrift's compact protocol. `path` has the field numbers that lead to it.
fn renumber(rest: &mut Rest<'_>, kind: u8, path: &mut Vec<u64>) -> Option<()> {
    match kind {
        // A boolean, a byte, an integer, a double, a string and a flat list.
        1 | 2 => Some(()),
        3 => rest.next().map(|_| ()),
        4..=6 => varint(rest).map(drop),
        7 => rest.nth(7).map(|_| ()),
        8 => (0..varint(rest)?).try_for_each(|_| rest.next().map(|_| ())),
        9 => {
            let header = *rest.next().filter(|header| **header & 15 != 9)?;
            let count = if header >> 4 == 15 { varint(rest)? } else { (header >> 4).into() };
            (0..count).try_for_each(|_| renumber(rest, (header & 15).max(3), path))
        }
        STRUCT if path.len() < DEPTH_MAX => {
            let mut number = 0;
            // A field's header has its distance from the previous number, and its type.
            while let Some(header) = Some(rest.next()?).filter(|header| **header != 0) {
                let distance = u64::from(*header >> 4);
                number = if distance == 0 { varint(rest)? >> 1 } else { number + distance };
                if *path == COLUMN_METADATA && number >= FIRST_UNUSED && distance > 0 {
                    *header |= 0xf0;
                }
                path.push(number);
                renumber(rest, *header & 15, path)?;
                path.pop();
            }
            Some(())
        }
        _ => None,
    }
}
