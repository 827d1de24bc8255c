//! Reads the blocks of one lookup of many keys in a single batch of direct reads.
//!
//! RocksDB reads block by block, and each read sleeps. So the lookup runs twice. The first pass only notes the blocks that it
//! asks for, and fails those keys. All blocks are then read at once, and the second pass looks up the failed keys with
//! them. RocksDB verifies their checksums as usual.
//!
//! A block that the page cache has is read from there in the first pass. Whatever the batch cannot read, for any reason, the second pass reads in the ordinary way. Errors come from there.

mod aio;
mod hook;
mod table_file;

use std::cell::{Cell, RefCell};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::sync::{Arc, Once};

use rocksdb::{Error, ErrorKind};

pub(super) use hook::environment;
use table_file::TableFile;
pub(super) use table_file::open_bytes;

/// A larger block is worth a read of its own.
const BLOCK_BYTES_MAX: usize = 32 << 10;
/// What a thread keeps between lookups.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The answer to a read, as in `hook.cc`.
#[repr(C)]
enum Offer {
    Declined,
    Filled,
    Deferred,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    None,
    Noting,
    Serving,
}

struct Block {
    file: Arc<TableFile>,
    offset: u64,
    length: usize,
    /// Its place in the buffer, once it is read.
    bytes: Option<Range<usize>>,
}

#[derive(Default)]
struct Batch {
    blocks: Vec<Block>,
    /// Files that this lookup opened. Their index and filter must be read at once.
    opened: Vec<Arc<TableFile>>,
    buffer: Vec<u8>,
    context: Option<aio::Context>,
    is_refused: bool,
    #[cfg(test)]
    served: usize,
}

thread_local! {
    static PASS: Cell<Pass> = const { Cell::new(Pass::None) };
    static BATCH: RefCell<Batch> = RefCell::default();
}

/// Returns what `lookup` would return for `keys`.
pub(super) fn look_up<K: Copy, V>(
    keys: &[K],
    lookup: impl Fn(&[K]) -> Vec<Result<V, Error>>,
) -> Vec<Result<V, Error>> {
    if !BATCH.with_borrow_mut(Batch::prepare) {
        return lookup(keys);
    }
    let run = |pass, keys: &[K]| {
        PASS.set(pass);
        let values = lookup(keys);
        PASS.set(Pass::None);
        values
    };
    let mut values = run(Pass::Noting, keys);
    let is_deferred = |at: &usize| values[*at].as_ref().is_err_and(|error| error.kind() == ErrorKind::Busy);
    let deferred: Vec<usize> = (0..keys.len()).filter(is_deferred).collect();
    if !deferred.is_empty() {
        BATCH.with_borrow_mut(Batch::read);
        let again: Vec<K> = deferred.iter().map(|at| keys[*at]).collect();
        for (at, value) in deferred.into_iter().zip(run(Pass::Serving, &again)) {
            values[at] = value;
        }
    }
    BATCH.with_borrow_mut(Batch::clear);
    values
}

/// The blocks that this thread has served from batches.
#[cfg(test)]
pub(super) fn served() -> usize {
    BATCH.with_borrow(|batch| batch.served)
}

fn note_opened(file: &Arc<TableFile>) {
    if PASS.get() == Pass::Noting {
        BATCH.with_borrow_mut(|batch| batch.opened.push(Arc::clone(file)));
    }
}

fn offer(file: &Arc<TableFile>, offset: u64, into: &mut [MaybeUninit<u8>]) -> Offer {
    match PASS.get() {
        Pass::None => Offer::Declined,
        Pass::Noting => BATCH.with_borrow_mut(|batch| batch.note(file, offset, into.len())),
        Pass::Serving => BATCH.with_borrow_mut(|batch| batch.serve(file, offset, into)),
    }
}

impl Block {
    fn key(&self) -> (*const TableFile, u64, usize) {
        (Arc::as_ptr(&self.file), self.offset, self.length)
    }
}

impl Batch {
    /// Whether the kernel allows batches.
    fn prepare(&mut self) -> bool {
        static WARNING: Once = Once::new();
        if self.context.is_none() && !self.is_refused {
            let warn = |error: &std::io::Error| {
                WARNING.call_once(
                    || tracing::warn!(%error, "no asynchronous I/O; cold rows are read one by one"),
                );
            };
            self.context = aio::Context::new().inspect_err(warn).ok();
            self.is_refused = self.context.is_none();
        }
        !self.is_refused
    }

    fn note(&mut self, file: &Arc<TableFile>, offset: u64, length: usize) -> Offer {
        if length > BLOCK_BYTES_MAX
            || self.blocks.len() == aio::READS_MAX
            || self.opened.iter().any(|opened| Arc::ptr_eq(opened, file))
            || file.direct().is_none_or(|direct| direct.is_cached(offset, length))
        {
            return Offer::Declined;
        }
        self.blocks.push(Block { file: Arc::clone(file), offset, length, bytes: None });
        Offer::Deferred
    }

    fn read(&mut self) {
        self.blocks.sort_unstable_by_key(Block::key);
        let alignment = |block: &Block| block.file.direct().map_or(0, |direct| direct.alignment);
        let room: usize = self.blocks.iter().map(|block| block.length + 3 * alignment(block)).sum();
        self.buffer.resize(room.max(self.buffer.len()), 0);
        let (total, mut rest) = (self.buffer.len(), &mut self.buffer[..]);
        // Where each read begins in the buffer, and how far before its block.
        let (mut reads, mut places) = (Vec::new(), Vec::new());
        for block in &self.blocks {
            let Some(direct) = block.file.direct() else { return };
            let lead = (block.offset % direct.alignment as u64) as usize;
            let padding = rest.as_ptr().align_offset(direct.alignment);
            places.push((total - rest.len() + padding, lead));
            let buffer;
            (buffer, rest) =
                rest[padding..].split_at_mut((lead + block.length).next_multiple_of(direct.alignment));
            reads.push(aio::Read { file: &direct.file, offset: block.offset - lead as u64, buffer });
        }
        let Some(Ok((context, filled))) = self.context.take().map(|context| context.read(&mut reads)) else {
            return;
        };
        self.context = Some(context);
        for ((block, (start, lead)), filled) in self.blocks.iter_mut().zip(places).zip(filled) {
            block.bytes = (filled >= lead + block.length).then(|| start + lead..start + lead + block.length);
        }
    }

    fn serve(&mut self, file: &Arc<TableFile>, offset: u64, into: &mut [MaybeUninit<u8>]) -> Offer {
        let found = self.blocks.binary_search_by_key(&(Arc::as_ptr(file), offset, into.len()), Block::key);
        let Some(bytes) = found.ok().and_then(|at| self.blocks[at].bytes.clone()) else {
            return Offer::Declined;
        };
        into.write_copy_of_slice(&self.buffer[bytes]);
        #[cfg(test)]
        {
            self.served += 1;
        }
        Offer::Filled
    }

    fn clear(&mut self) {
        self.blocks.clear();
        self.opened.clear();
        if self.buffer.len() > KEPT_BYTES_MAX {
            self.buffer = Vec::new();
        }
    }
}
