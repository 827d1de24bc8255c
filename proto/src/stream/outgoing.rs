//! The sending half of a stream: batches messages into HTTP/2 frames.
//!
//! A batch never waits for a timer. It is sent when it is full, or when the other runnable tasks have had a turn and
//! added nothing to it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Frame;
use tonic::Status;
use tonic::codegen::tokio_stream::Stream;

use super::chunks::{BY_REFERENCE_BYTES, FrameWriter};
use super::{PREFIX_BYTES, check_length};

/// A batch is closed once it has this many bytes, so that the receiver works while the sender encodes the next one.
pub const BATCH_BYTES: usize = 240 << 10;
/// How often a batch yields to other tasks. Bounds the latency under a steady trickle of messages.
const YIELDS_MAX: u8 = 4;

/// A message that can write its protobuf encoding.
pub trait Encode: Send + Unpin + 'static {
    /// The exact number of bytes that [`Encode::write_to`] appends.
    fn wire_len(&self) -> usize;
    /// Appends the encoding.
    fn write_to(&self, out: &mut impl BufMut);
}

impl<M: prost::Message + Unpin + 'static> Encode for M {
    fn wire_len(&self) -> usize {
        self.encoded_len()
    }

    fn write_to(&self, out: &mut impl BufMut) {
        self.encode_raw(out);
    }
}

/// Only a server ends its half with a status.
#[derive(PartialEq)]
pub(super) enum Side {
    Client,
    Server,
}

pub(super) struct Outgoing<S, M> {
    source: Option<S>,
    side: Side,
    batch: Vec<(usize, M)>,
    batch_bytes: usize,
    yields: u8,
    /// Of the batch being sent.
    frames: VecDeque<Bytes>,
    /// Sent after the last batch.
    status: Option<Status>,
}

impl<S: Stream<Item = Result<M, Status>> + Unpin, M: Encode> Outgoing<S, M> {
    pub(super) fn new(source: S, side: Side) -> Self {
        Outgoing {
            source: Some(source),
            side,
            batch: Vec::new(),
            batch_bytes: 0,
            yields: 0,
            frames: VecDeque::new(),
            status: None,
        }
    }

    /// Moves ready messages into the batch. Returns the final status when the source ends.
    fn fill(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        while self.batch_bytes < BATCH_BYTES
            && let Some(source) = &mut self.source
            && let Poll::Ready(next) = Pin::new(source).poll_next(context)
        {
            let message = next.ok_or_else(|| Status::ok(""))??;
            let length = message.wire_len();
            check_length(length)?;
            self.batch_bytes += PREFIX_BYTES + length;
            self.batch.push((length, message));
        }
        Ok(())
    }

    fn encode_batch(&mut self) {
        (self.yields, self.batch_bytes) = (0, 0);
        let copied = |length: usize| if length < BY_REFERENCE_BYTES { PREFIX_BYTES + length } else { 256 };
        let capacity: usize = self.batch.iter().map(|(length, _)| copied(*length)).sum();
        // Large buffers are page-aligned. Some CPUs copy several times slower to just above the source's page offset.
        let skip = if capacity >= 16 << 10 { 512 } else { 0 };
        let mut open = BytesMut::with_capacity(skip + capacity);
        open.put_bytes(0, skip);
        open.advance(skip);
        let mut out = FrameWriter { frames: &mut self.frames, open };
        for (length, message) in self.batch.drain(..) {
            out.put_u8(0);
            out.put_u32(length as u32);
            message.write_to(&mut out);
        }
        out.end_frame();
    }
}

impl<S: Stream<Item = Result<M, Status>> + Unpin, M: Encode> http_body::Body for Outgoing<S, M> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        if let Some(frame) = this.frames.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        let before = this.batch.len();
        if let Err(status) = this.fill(context) {
            this.source = None;
            this.status = (this.side == Side::Server).then_some(status);
        }
        // A full batch yields too: the connection then writes the previous one before this one is encoded.
        if this.batch.len() > before && this.yields < YIELDS_MAX {
            this.yields += 1;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !this.batch.is_empty() {
            this.encode_batch();
            return Poll::Ready(this.frames.pop_front().map(|frame| Ok(Frame::data(frame))));
        }
        if this.source.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(this.status.take().map(|status| {
            let mut trailers = tonic::codegen::http::HeaderMap::new();
            // The code is added first and cannot fail; only the message or the details could be missing.
            let _ = status.add_header(&mut trailers);
            Ok(Frame::trailers(trailers))
        }))
    }
}
