//! The directory of a table file: its filter and index in memory, and a descriptor for its blocks.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::filter::{Filter, Hash};
use super::format::{self, Block, FOOTER_BYTES, Key, Salt, Span};
use crate::rocks::open_stores::{Descriptors, Permit};

const ALIGNMENT_MAX: usize = 4096;

pub(super) struct Directory {
    path: PathBuf,
    /// `None` if the node had no descriptor to spare. Each read then opens the file.
    file: Option<(File, Permit)>,
    /// Of offsets, lengths and buffers. 1 unless reads bypass the page cache.
    pub(super) alignment: usize,
    pub(super) salt: Salt,
    pub(super) filter: Filter,
    blocks: Vec<Block>,
}

impl Directory {
    /// `None` if RocksDB must read this file. `ends` are its first and last key.
    pub(super) fn load(
        path: &Path,
        file_bytes: u64,
        ends: [Key; 2],
        is_direct: bool,
        descriptors: &Descriptors,
    ) -> Option<Self> {
        let file = File::open(path).ok()?;
        let (mut footer, end) =
            ([0; FOOTER_BYTES], u32::try_from(file_bytes.checked_sub(FOOTER_BYTES as u64)?).ok()?);
        file.read_exact_at(&mut footer, end.into()).ok()?;
        let (salt, metaindex) = format::footer(footer, end)?;
        let is_inside = |span: &Span| span.offset + span.bytes <= end;
        let read = |span: Span| {
            let mut block = vec![0; Some(span).filter(is_inside)?.bytes as usize];
            file.read_exact_at(&mut block, span.offset.into()).ok()?;
            block.truncate(salt.verify(&block, span.offset)?.len());
            Some(block)
        };
        let metaindex = read(metaindex)?;
        let parts = format::names(&metaindex)?;
        let part = |name: &[u8]| read(Span::decode(&mut parts.get(name).copied()?)?);
        let has_sequences = format::index_has_sequences(&part(b"rocksdb.properties")?)?;
        let filter = Filter::parse(&part(b"fullfilter.rocksdb.BuiltinBloomFilter")?)?;
        let blocks = format::index(&part(b"rocksdb.index")?, has_sequences)?;
        // A filter of another hash function would hide rows, and no checksum would show that.
        if !ends.iter().all(|key| filter.may_have(Hash::of(*key)))
            || !blocks.iter().all(|one| is_inside(&one.span))
        {
            return None;
        }
        let permit = descriptors.take();
        let (file, alignment) =
            (is_direct && permit.is_some()).then(|| open_direct(path)).flatten().unwrap_or((file, 1));
        Some(Directory {
            path: path.to_owned(),
            file: Some(file).zip(permit),
            alignment,
            salt,
            filter,
            blocks,
        })
    }

    /// Its descriptor, if that bypasses the page cache.
    pub(super) fn direct_file(&self) -> Option<&File> {
        self.file.as_ref().filter(|_| self.alignment > 1).map(|(file, _)| file)
    }

    pub(super) fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<usize> {
        match &self.file {
            Some((file, _)) => file.read_at(buffer, offset),
            None => File::open(&self.path)?.read_at(buffer, offset),
        }
    }

    /// The only block that can have the key's newest entry.
    pub(super) fn block_of(&self, key: Key) -> Option<Span> {
        self.blocks.get(self.blocks.partition_point(|block| block.last() < key)).map(|block| block.span)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.filter.memory_bytes() + size_of_val(&self.blocks[..])
    }
}

/// A descriptor that bypasses the page cache, and its alignment. `None` if the file system has no direct I/O.
pub(in crate::rocks) fn open_direct(path: &Path) -> Option<(File, usize)> {
    let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).ok()?;
    let mut buffer = vec![0; 3 * ALIGNMENT_MAX];
    let start = buffer.as_ptr().align_offset(ALIGNMENT_MAX);
    let mut works = |size: usize| file.read_at(&mut buffer[start + size..][..size], 0).is_ok();
    let alignment = [512, ALIGNMENT_MAX].into_iter().find(|size| works(*size))?;
    Some((file, alignment))
}
