//! Gives the `parquet` crate its bytes, and refuses sizes that the crate would allocate without a check.

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;
use parquet::errors::{ParquetError, Result};
use parquet::file::reader::{ChunkReader, Length};

use super::blob::{Blob, Section};

/// Unless the footer confirms a larger size. The reader holds the previous page, and the next one in both forms.
pub(crate) const PAGE_BYTES_MAX: u64 = 128 << 20;
pub(crate) const TOO_LARGE: &str =
    "a page is corrupt or larger than 128 MiB: write the file with smaller pages or row groups";

pub(crate) struct Input {
    pub(crate) blob: Blob,
    /// Every stream that is read starts at a page header.
    pub(crate) has_pages: bool,
    pub(crate) bytes_max: u64,
}

impl Length for Input {
    fn len(&self) -> u64 {
        self.blob.bytes
    }
}

impl ChunkReader for Input {
    type T = Header;

    fn get_read(&self, start: u64) -> Result<Header> {
        let rest = self.blob.slice(start, self.blob.bytes.saturating_sub(start))?;
        Ok(Header {
            input: BufReader::new(rest.section()?),
            bytes_max: self.has_pages.then_some(self.bytes_max),
        })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        if length as u64 > self.bytes_max {
            return Err(ParquetError::General(TOO_LARGE.into()));
        }
        let (mut section, mut bytes) = (self.blob.slice(start, length as u64)?.section()?, vec![0; length]);
        section.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

/// Checks on the first read, because the crate also opens streams that it does not read.
pub(crate) struct Header {
    input: BufReader<Section>,
    bytes_max: Option<u64>,
}

/// A page header starts with two Thrift integers: its type and its decompressed size.
fn declared_bytes(header: &[u8]) -> Option<u64> {
    let [0x15, _, 0x15, rest @ ..] = header else { return None };
    let last = rest.iter().take(5).position(|byte| *byte < 0x80)?;
    Some(rest[..=last].iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)) >> 1)
}

impl Read for Header {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(most) = self.bytes_max.take()
            && declared_bytes(self.input.fill_buf()?).is_none_or(|bytes| bytes > most)
        {
            return Err(io::Error::other(TOO_LARGE));
        }
        self.input.read(out)
    }
}
