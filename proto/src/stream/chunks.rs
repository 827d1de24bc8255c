//! Encodes messages into frames. A large payload becomes a frame of its own, and is not copied.

use std::collections::VecDeque;

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// From this size on, a frame of its own costs less than copying a payload.
pub(super) const BY_REFERENCE_BYTES: usize = 128 << 10;

/// Collects encoded messages as frames.
pub(super) struct FrameWriter<'a> {
    pub(super) frames: &'a mut VecDeque<Bytes>,
    pub(super) open: BytesMut,
}

impl FrameWriter<'_> {
    pub(super) fn end_frame(&mut self) {
        if !self.open.is_empty() {
            self.frames.push_back(self.open.split().freeze());
        }
    }
}

// prost encodes into a `BufMut` only, and copying was a third of the server's time in a dense pull.
// SAFETY: the three methods that the trait's contract is about all delegate to the same `BytesMut`.
unsafe impl BufMut for FrameWriter<'_> {
    fn remaining_mut(&self) -> usize {
        self.open.remaining_mut()
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.open.chunk_mut()
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: the caller has initialised `count` bytes of `chunk_mut`, which is that of `open`.
        unsafe { self.open.advance_mut(count) }
    }

    fn put_slice(&mut self, source: &[u8]) {
        self.open.extend_from_slice(source);
    }

    fn put<T: Buf>(&mut self, mut source: T) {
        if source.remaining() < BY_REFERENCE_BYTES {
            return self.open.put(source);
        }
        self.end_frame();
        self.frames.push_back(source.copy_to_bytes(source.remaining()));
    }
}
