//! The members of a zip archive, which is also the container of npz and `torch.save` files.

use std::io::{self, BufReader};

use zip::CompressionMethod;
use zip::result::ZipError;

use super::ImportError;
use super::blob::{Blob, Codec};
use super::error::{failed, malformed};

pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) blob: Blob,
    /// Decompressed.
    pub(crate) bytes: u64,
}

/// Whether, from byte `start` on, the end of an archive is followed by the start of another.
fn has_second_archive(whole: &Blob, start: u64) -> io::Result<bool> {
    const END_BYTES: usize = 22;
    const STEP: usize = 1 << 20;
    for at in (start..whole.bytes).step_by(STEP) {
        let bytes = whole.slice(at, whole.bytes - at)?.head((STEP + END_BYTES + 4) as u64)?;
        let starts_another =
            |end: usize| bytes.get(end + END_BYTES..).is_some_and(|rest| rest.starts_with(b"PK\x03\x04"));
        if memchr::memmem::find_iter(&bytes, b"PK\x05\x06").any(starts_another) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn members(whole: &Blob) -> Result<Vec<Member>, ImportError> {
    let path = &whole.path;
    let several = || {
        malformed(
            path,
            "it has several archives, as when torch.save is called twice on one file: save one object in each file",
        )
    };
    let wrong = |error: ZipError| match has_second_archive(whole, 0) {
        Ok(true) => several(),
        _ => malformed(path, format!("the zip archive is truncated or corrupt: {error}")),
    };
    let file = whole.section().map_err(failed(path, "open"))?;
    let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(wrong)?;
    if archive.offset() > 0
        || has_second_archive(whole, archive.central_directory_start()).map_err(failed(path, "read"))?
    {
        return Err(several());
    }
    let mut members = Vec::new();
    for number in 0..archive.len() {
        let entry = archive.by_index_raw(number).map_err(wrong)?;
        let name = entry.name().map_err(wrong)?.into_owned();
        let start = entry.data_start().filter(|_| !entry.encrypted());
        let start = start.ok_or_else(|| malformed(path, format!("{name} is encrypted: unzip it first")))?;
        let mut blob = whole.slice(start, entry.compressed_size()).map_err(failed(path, "read"))?;
        blob.path.push(name.trim_start_matches('/'));
        blob.crc32 = Some(entry.crc32());
        blob.codec = match entry.compression() {
            CompressionMethod::Stored => None,
            CompressionMethod::DEFLATE => Some(Codec::Deflate),
            CompressionMethod::BZIP2 => Some(Codec::Bzip2),
            other => {
                return Err(malformed(path, format!("{name} is compressed with {other}: unzip it first")));
            }
        };
        if !name.ends_with('/') {
            members.push(Member { name, blob, bytes: entry.size() });
        }
    }
    Ok(members)
}
