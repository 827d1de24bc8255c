//! One part of a worker's step, held in memory or spilled to disk.
//!
//! Parts must stay separate until the step is published: a worker can still withdraw one or die, and the order of
//! summation decides the bits. Spilling keeps the memory for them independent of the number of workers.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use derive_new::new;
use evershard_proto::push_body::checksum_of;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::apply::PartBody;

/// A file is freed with its last part, so a stalled step pins at most this much of others' parts per file.
const FILE_BYTES: u64 = 64 << 20;

/// A validated part. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StepPart {
    pub(super) checksum: u32,
    place: Place,
}

#[derive(Debug, Clone)]
enum Place {
    Memory(Bytes),
    Disk { file: Arc<File>, offset: u64, length: usize, crc: u32 },
}

/// A body that counts against the node's budget for as long as anything refers to it, such as a sum.
struct Budgeted {
    body: Bytes,
    _held: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Budgeted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl StepPart {
    /// A part in memory, with its share of the node's budget.
    #[must_use]
    pub fn new(body: Bytes, held: OwnedSemaphorePermit) -> Self {
        let checksum = checksum_of(&body);
        Self { checksum, place: Place::Memory(Bytes::from_owner(Budgeted { body, _held: held })) }
    }

    /// Its size, unless it was spilled.
    pub fn bytes_in_memory(&self) -> Option<usize> {
        if let Place::Memory(body) = &self.place { Some(body.len()) } else { None }
    }

    /// As [`StepPart::read`], for a sum.
    pub fn body(&self) -> io::Result<PartBody> {
        self.read().map(if self.bytes_in_memory().is_some() { PartBody::Resident } else { PartBody::Loaded })
    }

    /// Blocks on the disk if the part was spilled.
    pub fn read(&self) -> io::Result<Bytes> {
        match &self.place {
            Place::Memory(body) => Ok(body.clone()),
            Place::Disk { file, offset, length, crc } => {
                let mut body = vec![0; *length];
                file.read_exact_at(&mut body, *offset)?;
                if crc32fast::hash(&body) != *crc {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "a spilled part is corrupt"));
                }
                Ok(body.into())
            }
        }
    }
}

/// Writes parts to unnamed files. They are not synced, because workers resend their parts after a crash.
#[derive(new)]
pub struct Spill {
    directory: PathBuf,
    #[new(default)]
    current: Mutex<(Weak<File>, u64)>,
}

impl Spill {
    /// Blocks on the disk.
    pub fn write(&self, body: &Bytes) -> io::Result<StepPart> {
        let mut current = self.current.lock();
        let (file, offset) = match current.0.upgrade() {
            Some(file) if current.1 < FILE_BYTES => (file, current.1),
            _ => (Arc::new(tempfile::tempfile_in(&self.directory)?), 0),
        };
        *current = (Arc::downgrade(&file), offset + body.len() as u64);
        drop(current);
        file.write_all_at(body, offset)?;
        let place = Place::Disk { file, offset, length: body.len(), crc: crc32fast::hash(body) };
        Ok(StepPart { checksum: checksum_of(body), place })
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::push_body::PushBodyBuilder;

    use super::*;

    #[test]
    fn a_part_counts_against_the_budget_while_a_row_of_it_is_kept() {
        let budget = Arc::new(tokio::sync::Semaphore::new(1));
        let held = Arc::clone(&budget).try_acquire_owned().unwrap();
        let part = StepPart::new(PushBodyBuilder::new(0).finish(0, 1, 5), held);
        let row = part.read().unwrap().slice(8..16);
        drop(part);
        assert_eq!(budget.available_permits(), 0);
        drop(row);
        assert_eq!(budget.available_permits(), 1);
    }

    #[test]
    fn spilled_parts_are_verified_and_their_file_is_freed() {
        let spill = Spill::new(std::env::temp_dir());
        let bodies = [1, 2].map(|seq| PushBodyBuilder::new(0).finish(0, seq, 5));
        let parts = bodies.each_ref().map(|body| spill.write(body).unwrap());
        let file = spill.current.lock().0.clone();
        file.upgrade().unwrap().write_all_at(b"?", 9).unwrap();
        assert_eq!(parts[0].read().unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(parts[1].read().unwrap(), bodies[1]);
        drop(parts);
        assert!(file.upgrade().is_none());
    }
}
