//! Byte queues through which large payloads pass by reference, from a message to its frames and back.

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

/// Received frames, read as one sequence of bytes.
#[derive(Debug, Default)]
pub(super) struct FrameReader {
    /// None is empty.
    frames: VecDeque<Bytes>,
    remaining: usize,
}

impl FrameReader {
    pub(super) fn push(&mut self, frame: Bytes) {
        const TINY: usize = 1024;
        self.remaining += frame.len();
        match self.frames.back_mut() {
            _ if frame.is_empty() => {}
            // Bounds the overhead of a peer that sends a byte per frame.
            Some(last) if last.len() + frame.len() <= TINY => *last = [&last[..], &frame].concat().into(),
            _ => self.frames.push_back(frame),
        }
    }
}

impl Buf for FrameReader {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.frames.front().map_or(&[], |frame| frame)
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
        while let Some(front) = self.frames.front_mut() {
            if count < front.len() {
                return front.advance(count);
            }
            count -= front.len();
            self.frames.pop_front();
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if let Some(bytes) =
            self.frames.front().filter(|frame| frame.len() >= count).map(|frame| frame.slice(..count))
        {
            self.advance(count);
            return bytes;
        }
        let mut joined = BytesMut::with_capacity(count);
        joined.put(self.take(count));
        joined.freeze()
    }
}
