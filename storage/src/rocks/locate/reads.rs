//! Reads data blocks, and verifies them. Direct reads are submitted together, which costs the kernel 4 µs each instead of 21.

use std::cell::RefCell;

use super::aio::{self, READS_MAX};
use super::directory::Directory;
use super::format::Span;

/// What one batch reads, unless a single block is larger, and what a thread keeps between lookups.
const BATCH_BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
struct Reader {
    buffer: Vec<u8>,
}

thread_local! {
    static READER: RefCell<Reader> = RefCell::default();
}

/// Gives `take` the position and the content of each block, or `None` if it cannot be read or its checksum is wrong.
pub(super) fn read(blocks: &[(&Directory, Span)], mut take: impl FnMut(usize, Option<&[u8]>)) {
    READER.with_borrow_mut(|reader| {
        let mut first = 0;
        while first < blocks.len() {
            let (mut count, mut room) = (0, 0);
            for (directory, span) in blocks[first..].iter().take(READS_MAX) {
                if room >= BATCH_BYTES_MAX {
                    break;
                }
                (count, room) = (count + 1, room + span.bytes as usize + 3 * directory.alignment);
            }
            reader.read_batch(&blocks[first..][..count], room, |at, content| take(first + at, content));
            first += count;
        }
        if reader.buffer.len() > BATCH_BYTES_MAX {
            reader.buffer = Vec::new();
        }
    });
}

impl Reader {
    fn read_batch(
        &mut self,
        blocks: &[(&Directory, Span)],
        room: usize,
        mut take: impl FnMut(usize, Option<&[u8]>),
    ) {
        self.buffer.resize(room.max(self.buffer.len()), 0);
        let (mut rest, mut reads) = (&mut self.buffer[..], Vec::with_capacity(blocks.len()));
        for (directory, span) in blocks {
            let (file, alignment) = (directory.direct_file(), &directory.alignment);
            let (lead, padding) = (span.offset as usize % alignment, rest.as_ptr().align_offset(*alignment));
            let buffer;
            (buffer, rest) =
                rest[padding..].split_at_mut((lead + span.bytes as usize).next_multiple_of(*alignment));
            reads.push(aio::Read { file, offset: u64::from(span.offset) - lead as u64, buffer });
        }
        let filled = aio::read(&mut reads);
        for (at, (read, (directory, span))) in reads.into_iter().zip(blocks).enumerate() {
            let lead = span.offset as usize % directory.alignment;
            let bytes = if filled[at] > 0 {
                filled[at]
            } else {
                directory.read_at(read.buffer, read.offset).unwrap_or(0)
            };
            let block = read.buffer[..bytes].get(lead..lead + span.bytes as usize);
            take(at, block.and_then(|block| directory.salt.verify(block, span.offset)));
        }
    }
}
