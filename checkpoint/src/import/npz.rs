//! NumPy's npz: a zip archive of npy files, stored or deflated.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use zip::CompressionMethod;
use zip::result::ZipError;

use super::ImportError;
use super::array::unpack;
use super::array::{Array, Dtype, Place};
use super::error::{failed, malformed};
use super::npy::{check_length, read_head};

pub(super) fn arrays(path: &Path) -> Result<Vec<Array>, ImportError> {
    let wrong = |error: ZipError| malformed(path, format!("it is no zip archive that can be read: {error}"));
    let file = File::open(path).map_err(failed(path, "open"))?;
    let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(wrong)?;
    let mut arrays = Vec::new();
    for number in 0..archive.len() {
        let entry = archive.by_index_raw(number).map_err(wrong)?;
        let name = entry.name().map_err(wrong)?.into_owned();
        let Some(name) = name.strip_suffix(".npy") else { continue };
        let is_packed = match entry.compression() {
            CompressionMethod::Stored => false,
            CompressionMethod::DEFLATE => true,
            other => return Err(malformed(path, format!("array {name} is packed with {other}"))),
        };
        let start = entry.data_start().filter(|_| !entry.encrypted());
        let start = start.ok_or_else(|| malformed(path, format!("array {name} is encrypted")))?;
        let (path, bytes, crc32) = (path.to_owned(), entry.compressed_size(), Some(entry.crc32()));
        let mut place = Place { path, start, bytes, is_packed, head: 0, crc32 };
        let head = read_head(unpack(&place)?, &place.path)?;
        place.head = head.bytes;
        let (name, is_row_major) = (name.to_owned(), head.is_row_major);
        let (dtype, said, shape) = (head.dtype, head.said, head.shape);
        let array = Array { name, dtype, said, shape, is_row_major, place };
        if array.dtype != Dtype::Other {
            check_length(&array, entry.size())?;
        }
        arrays.push(array);
    }
    Ok(arrays)
}
