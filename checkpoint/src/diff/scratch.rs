//! Bytes that wait in memory, and beyond a limit in a temporary file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use super::DiffError;

/// Its file has no name, so even a killed process leaves nothing behind.
#[derive(Debug)]
pub(super) struct Scratch {
    file: Option<File>,
    /// The length of the file.
    written: u64,
    /// What follows the file.
    tail: Vec<u8>,
    tail_max: usize,
}

fn failed(source: io::Error) -> DiffError {
    DiffError::Scratch { directory: std::env::temp_dir(), source }
}

fn unnamed_file() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("evershard-{}", uuid::Uuid::new_v4()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

impl Scratch {
    pub(super) fn new(tail_max: usize) -> Self {
        Scratch { file: None, written: 0, tail: Vec::new(), tail_max }
    }

    pub(super) fn len(&self) -> u64 {
        self.written + self.tail.len() as u64
    }

    /// Returns the buffer to which the caller then adds `size` bytes.
    pub(super) fn end(&mut self, size: usize) -> Result<&mut Vec<u8>, DiffError> {
        if self.tail.len() + size > self.tail_max {
            self.write_tail().map_err(failed)?;
        }
        Ok(&mut self.tail)
    }

    fn write_tail(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(unnamed_file()?),
        };
        file.write_all(&self.tail)?;
        self.written += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
    }

    /// Frees its memory if it has a file.
    pub(super) fn finish(&mut self) -> Result<(), DiffError> {
        if self.file.is_some() {
            self.write_tail().map_err(failed)?;
            self.tail = Vec::new();
        }
        Ok(())
    }

    pub(super) fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), DiffError> {
        let in_file = self.written.saturating_sub(offset).min(bytes.len() as u64);
        let (early, late) = bytes.split_at_mut(in_file as usize);
        if let Some(file) = &self.file {
            file.read_exact_at(early, offset).map_err(failed)?;
        }
        let start = offset.saturating_sub(self.written) as usize;
        let rest = self.tail.get(start..start + late.len());
        late.copy_from_slice(rest.ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?);
        Ok(())
    }
}
