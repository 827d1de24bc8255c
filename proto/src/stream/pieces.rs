//! Received bytes, left in the HTTP/2 frames that they arrived in.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Neighbours are joined up to this size, which bounds the overhead of a peer that sends a byte per frame.
const TINY_BYTES: usize = 1024;

/// Contiguous bytes, and the memory that they keep allocated.
#[derive(Debug, Clone, Default)]
pub struct Piece {
    /// The bytes.
    pub bytes: Bytes,
    /// The length of the frame that they are part of.
    pub pinned_bytes: usize,
}

impl Piece {
    fn whole(bytes: Bytes) -> Self {
        Piece { pinned_bytes: bytes.len(), bytes }
    }
}

/// Parts of frames, read as one sequence of bytes.
#[derive(Debug, Clone, Default)]
pub struct Pieces {
    /// None is empty.
    pieces: VecDeque<Piece>,
    remaining: usize,
}

impl Pieces {
    /// Appends a frame.
    pub fn push(&mut self, frame: Bytes) {
        self.remaining += frame.len();
        match self.pieces.back_mut() {
            _ if frame.is_empty() => {}
            Some(last) if last.bytes.len() + frame.len() <= TINY_BYTES => {
                *last = Piece::whole([&last.bytes[..], &frame].concat().into());
            }
            _ => self.pieces.push_back(Piece::whole(frame)),
        }
    }

    /// Takes the first `count` bytes, or all if there are fewer. Nothing is copied.
    #[must_use]
    pub fn split_to(&mut self, count: usize) -> Pieces {
        let mut taken = Pieces::default();
        while taken.remaining < count && self.has_remaining() {
            let piece = self.contiguous(self.chunk().len().min(count - taken.remaining));
            taken.remaining += piece.bytes.len();
            taken.pieces.push_back(piece);
        }
        taken
    }

    /// Takes the first `count` bytes. They are copied only if they span frames.
    ///
    /// # Panics
    /// If there are fewer.
    pub fn contiguous(&mut self, count: usize) -> Piece {
        assert!(count <= self.remaining, "{count} bytes are taken from {}", self.remaining);
        if let Some(front) = self.pieces.front().filter(|front| front.bytes.len() >= count) {
            let piece = Piece { bytes: front.bytes.slice(..count), ..*front };
            self.advance(count);
            return piece;
        }
        let mut joined = BytesMut::with_capacity(count);
        joined.put(self.take(count));
        Piece::whole(joined.freeze())
    }
}

impl From<Bytes> for Pieces {
    fn from(frame: Bytes) -> Self {
        let mut pieces = Pieces::default();
        pieces.push(frame);
        pieces
    }
}

impl Buf for Pieces {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| &piece.bytes)
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
        while let Some(front) = self.pieces.front_mut() {
            if count < front.bytes.len() {
                return front.bytes.advance(count);
            }
            count -= front.bytes.len();
            self.pieces.pop_front();
        }
    }

    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        self.contiguous(count).bytes
    }
}
