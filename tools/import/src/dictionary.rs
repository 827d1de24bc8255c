//! The values of a dictionary-encoded column, in temporary files. A dictionary of keys has an entry for every row.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;

use super::spill::in_temporary_file;

/// Writers mostly number the values in the order of their rows.
const READ_AHEAD: u64 = 4096;

/// An append-only file that caches its last read.
struct Store {
    file: BufWriter<File>,
    bytes: u64,
    cached: Vec<u8>,
    cached_at: u64,
}

impl Store {
    fn new() -> io::Result<Self> {
        let file = BufWriter::new(tempfile::tempfile().map_err(in_temporary_file)?);
        Ok(Store { file, bytes: 0, cached: Vec::new(), cached_at: 0 })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes).map_err(in_temporary_file)
    }

    fn read(&mut self, start: u64, length: u64) -> io::Result<&[u8]> {
        if start < self.cached_at || start + length > self.cached_at + self.cached.len() as u64 {
            self.file.flush().map_err(in_temporary_file)?;
            self.cached.resize(READ_AHEAD.min(self.bytes - start).max(length) as usize, 0);
            self.file.get_ref().read_exact_at(&mut self.cached, start)?;
            self.cached_at = start;
        }
        Ok(&self.cached[(start - self.cached_at) as usize..][..length as usize])
    }
}

pub(crate) struct Dictionary {
    values: Store,
    /// The start and the length of each value, in eight bytes each.
    spans: Store,
}

impl Dictionary {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Dictionary { values: Store::new()?, spans: Store::new()? })
    }

    pub(crate) fn push(&mut self, value: &[u8]) -> io::Result<()> {
        self.spans.append([self.values.bytes, value.len() as u64].map(u64::to_le_bytes).as_flattened())?;
        self.values.append(value)
    }

    pub(crate) fn get(&mut self, index: u64) -> io::Result<&[u8]> {
        if index >= self.spans.bytes / 16 {
            return Err(io::Error::other("it is corrupt: an index is outside its dictionary"));
        }
        let (span, _) = self.spans.read(16 * index, 16)?.as_chunks();
        self.values.read(u64::from_le_bytes(span[0]), u64::from_le_bytes(span[1]))
    }
}
