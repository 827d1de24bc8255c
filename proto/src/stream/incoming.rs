//! The receiving half of a stream: splits HTTP/2 frames into messages.
//!
//! The `bytes` fields of a message point into its frame. Copy them before keeping them for long, or they keep the
//! whole frame in memory.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use http_body::Body as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::tokio_stream::{Stream, StreamExt};

use super::{PREFIX_BYTES, Pieces, check_length, check_status};

/// A message that can be read from its protobuf encoding.
pub trait Decode: Sized {
    /// Reads the next `length` bytes of `received`, which has at least that many.
    ///
    /// # Errors
    /// They are not such a message.
    fn read_from(received: &mut Pieces, length: usize) -> Result<Self, Status>;
}

impl<M: prost::Message + Default> Decode for M {
    fn read_from(received: &mut Pieces, length: usize) -> Result<Self, Status> {
        M::decode(received.take(length)).map_err(|error| Status::internal(error.to_string()))
    }
}

/// The messages of one direction of a stream. Ends after its first error.
#[derive(Debug)]
pub struct Incoming<M> {
    body: Body,
    unread: Pieces,
    /// The length of the next message, once its prefix is read.
    length: Option<usize>,
    _message: PhantomData<fn() -> M>,
}

impl<M> Incoming<M> {
    /// Reads messages from the body of a gRPC request or response.
    #[must_use]
    pub fn new(body: Body) -> Self {
        Incoming { body, unread: Pieces::default(), length: None, _message: PhantomData }
    }
}

impl<M: Decode> Incoming<M> {
    /// The next message, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// The peer's status, a broken connection, or a message that is malformed, compressed or too large.
    pub async fn message(&mut self) -> Result<Option<M>, Status> {
        self.next().await.transpose()
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<M>, Status>> {
        loop {
            while self.unread.remaining() >= self.length.unwrap_or(PREFIX_BYTES) {
                if let Some(length) = self.length.take() {
                    return Poll::Ready(M::read_from(&mut self.unread, length).map(Some));
                }
                if self.unread.get_u8() != 0 {
                    return Poll::Ready(Err(Status::unimplemented("compressed messages are not supported")));
                }
                check_length(*self.length.insert(self.unread.get_u32() as usize))?;
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?.map(|f| f.into_data()) {
                Some(Ok(data)) => self.unread.push(data),
                Some(Err(other)) => other.trailers_ref().map_or(Ok(()), check_status)?,
                None if self.length.is_none() && !self.unread.has_remaining() => {
                    return Poll::Ready(Ok(None));
                }
                None => return Poll::Ready(Err(Status::internal("the stream ended inside a message"))),
            }
        }
    }
}

impl<M: Decode> Stream for Incoming<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.poll_message(context)).transpose();
        if !matches!(next, Some(Ok(_))) {
            *self = Incoming::new(Body::empty());
        }
        Poll::Ready(next)
    }
}
