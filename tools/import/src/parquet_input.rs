//! Gives the `parquet` crate its bytes, and refuses sizes that the crate would allocate without a check.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parquet::errors::{ParquetError, Result};
use parquet::file::reader::{ChunkReader, Length};

use super::blob::{Blob, Section};
use super::parquet_buffer;
use super::parquet_encoding::varint;

/// Unless the footer confirms a larger size.
pub(crate) const PAGE_BYTES_MAX: u64 = 128 << 20;
pub(crate) const TOO_LARGE: &str =
    "a page is corrupt or larger than 128 MiB: write the file with smaller pages or row groups";

pub(crate) struct Input {
    pub(crate) blob: Blob,
    /// Set if every stream starts at a page header. Receives the decompressed size that the latest one declares.
    pub(crate) page_bytes: Option<Arc<AtomicU64>>,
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
            page_bytes: self.page_bytes.clone(),
            bytes_max: self.bytes_max,
        })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        if length as u64 > self.bytes_max {
            return Err(ParquetError::General(TOO_LARGE.into()));
        }
        let mut section = self.blob.slice(start, length as u64)?.section()?;
        Ok(parquet_buffer::filled(length, |bytes| section.read_exact(bytes))?)
    }
}

/// Checks on the first read, because the crate also opens streams that it does not read.
pub(crate) struct Header {
    input: BufReader<Section>,
    page_bytes: Option<Arc<AtomicU64>>,
    bytes_max: u64,
}

/// A page header starts with two Thrift integers: its type and its decompressed size.
fn declared_bytes(header: &[u8]) -> Option<u64> {
    let [0x15, _, 0x15, rest @ ..] = header else { return None };
    Some(varint(&mut { rest })? >> 1)
}

impl Read for Header {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(page_bytes) = self.page_bytes.take() {
            let declared = declared_bytes(self.input.fill_buf()?).filter(|bytes| *bytes <= self.bytes_max);
            page_bytes.store(declared.ok_or_else(|| io::Error::other(TOO_LARGE))?, Ordering::Relaxed);
        }
        self.input.read(out)
    }
}
