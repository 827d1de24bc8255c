//! Framing tests, with tonic's decoder as the oracle.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use evershard_formats::bytes_or_damaged;
use http_body::{Body as _, Frame};
use proptest::prelude::*;
use tonic::codec::Codec;
use tonic::codegen::tokio_stream;
use tonic::{Code, Streaming};

use super::*;
use crate::v1::PushRequest;

struct Frames(VecDeque<Bytes>);

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(|data| Ok(Frame::data(data))))
    }
}

fn split(bytes: &[u8], size: usize) -> Body {
    Body::new(Frames(bytes.chunks(size).map(Bytes::copy_from_slice).collect()))
}

fn spin<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    for _ in 0..100 {
        if let Poll::Ready(value) = poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
    }
    panic!("the stream is stuck");
}

fn read(mut stream: impl Stream<Item = Result<PushRequest, Status>> + Unpin) -> (Vec<PushRequest>, Code) {
    let mut messages = Vec::new();
    loop {
        match spin(|context| Pin::new(&mut stream).poll_next(context)) {
            Some(Ok(message)) => messages.push(message),
            Some(Err(status)) => return (messages, status.code()),
            None => return (messages, Code::Ok),
        }
    }
}

fn messages(sizes: &[usize]) -> Vec<PushRequest> {
    sizes.iter().zip(0..).map(|(size, group)| PushRequest { group, body: vec![7; *size].into() }).collect()
}

fn frames(sizes: &[usize]) -> Vec<Bytes> {
    let mut body = respond(tokio_stream::iter(messages(sizes)).map(Ok)).into_body();
    std::iter::from_fn(|| spin(|context| Pin::new(&mut body).poll_frame(context))?.unwrap().into_data().ok())
        .collect()
}

#[test]
fn ready_messages_share_a_frame_up_to_the_batch_size() {
    assert_eq!(frames(&[1000; 64]).len(), 1);
    assert_eq!(frames(&[BATCH_BYTES / 2; 6]).len(), 3);
}

#[test]
fn payloads_are_not_copied_on_receipt() {
    let sent = frames(&[1000; 3]);
    let (received, _) = read(Incoming::new(Body::new(Frames(sent.clone().into()))));
    assert_eq!(received.len(), 3);
    assert!(received.iter().all(|message| sent[0].as_ptr_range().contains(&message.body.as_ptr())));
}

#[test]
fn a_large_payload_is_not_copied_at_either_end() {
    let sent = messages(&[5, 200_000, 5]);
    let body = respond(tokio_stream::iter(sent.clone()).map(Ok)).into_body();
    let (received, _) = read(Incoming::new(body));
    assert!(received == sent && received[1].body.as_ptr() == sent[1].body.as_ptr());
}

#[test]
fn frame_boundaries_do_not_matter_but_truncation_does() {
    let sizes = [0, 1, 1500, 0, 17];
    let bytes = frames(&sizes).concat();
    for size in 1..=bytes.len() {
        assert_eq!(read(Incoming::new(split(&bytes, size))), (messages(&sizes), Code::Ok));
        let truncated = split(&bytes[..bytes.len() - 1], size);
        assert_eq!(read(Incoming::new(truncated)), (messages(&sizes[..4]), Code::Internal));
    }
}

#[test]
fn an_error_status_follows_the_messages_before_it() {
    let replies = messages(&[3, 4]).into_iter().map(Ok).chain([Err(Status::aborted("stop"))]);
    let body = respond(tokio_stream::iter(replies)).into_body();
    assert_eq!(read(Incoming::new(body)), (messages(&[3, 4]), Code::Aborted));
}

#[test]
fn oversized_and_compressed_messages_are_refused_by_their_prefix() {
    assert_eq!(read(Incoming::new(split(&[0, 255, 255, 255, 255], 5))).1, Code::OutOfRange);
    assert_eq!(read(Incoming::new(split(&[1, 0, 0, 0, 1], 5))).1, Code::Unimplemented);
}

proptest! {
    #[test]
    fn fuzz_stream_framing_agrees_with_tonic(
        bytes in bytes_or_damaged(prop::collection::vec(0..40_usize, 0..6).prop_map(|s| frames(&s).concat())),
        size in 1..100_usize,
    ) {
        let decoder = tonic_prost::ProstCodec::<PushRequest, PushRequest>::default().decoder();
        let (expected, expected_code) = read(Streaming::new_request(decoder, split(&bytes, size), None, None));
        let (found, code) = read(Incoming::new(split(&bytes, size)));
        prop_assert_eq!(found, expected);
        prop_assert!(code != Code::Ok || expected_code == Code::Ok);
    }
}
