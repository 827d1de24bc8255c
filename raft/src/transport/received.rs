//! A frame as it arrives: its body stays in the HTTP/2 frames that carried it, and is checksummed while it is read.

use bytes::{Buf, Bytes};
use crc32fast::Hasher;
use evershard_proto::checksum;
use evershard_proto::stream::{Decode, Pieces};
use evershard_proto::v1::LaneFrame;
use evershard_storage::log::PayloadFacts;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use tonic::Status;

use super::body::BODY_FIELD;

/// A `LaneFrame` whose body is not joined.
#[derive(Debug, Default)]
pub(super) struct ReceivedFrame {
    /// All fields but the body.
    pub(super) head: LaneFrame,
    pub(super) body: Pieces,
}

impl Decode for ReceivedFrame {
    fn read_from(received: &mut Pieces, length: usize) -> Result<Self, Status> {
        let malformed = |error: prost::DecodeError| Status::internal(error.to_string());
        let mut message = received.split_to(length);
        let mut frame = ReceivedFrame::default();
        while message.has_remaining() {
            let (field, wire_type) = decode_key(&mut message).map_err(malformed)?;
            if (field, wire_type) != (BODY_FIELD, WireType::LengthDelimited) {
                let context = DecodeContext::default();
                frame.head.merge_field(field, wire_type, &mut message, context).map_err(malformed)?;
                continue;
            }
            let body_bytes = decode_varint(&mut message).map_err(malformed)?;
            if body_bytes > message.remaining() as u64 {
                return Err(Status::internal("a frame's body is cut short"));
            }
            frame.body = message.split_to(body_bytes as usize);
        }
        Ok(frame)
    }
}

/// Reads a body, and keeps the checksum of all that was read.
pub(super) struct Checksummed {
    unread: Pieces,
    read: Hasher,
}

impl Checksummed {
    pub(super) fn new(body: Pieces) -> Self {
        Checksummed { unread: body, read: Hasher::new() }
    }

    /// The next `length` bytes, which must be there. One pass gives their own checksum, and extends that of the body.
    pub(super) fn payload(&mut self, length: usize) -> (Bytes, PayloadFacts) {
        let piece = self.unread.contiguous(length);
        let crc = crc32fast::hash(&piece.bytes);
        self.read = Hasher::new_with_initial(checksum::concat(self.crc(), crc, length));
        (piece.bytes, PayloadFacts { crc: Some(crc), pinned_bytes: Some(piece.pinned_bytes) })
    }

    pub(super) fn crc(&self) -> u32 {
        self.read.clone().finalize()
    }
}

impl Buf for Checksummed {
    fn remaining(&self) -> usize {
        self.unread.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.unread.chunk()
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.remaining(), "advanced past the end of a body");
        while count > 0 {
            let chunk = self.unread.chunk();
            let length = chunk.len().min(count);
            self.read.update(&chunk[..length]);
            self.unread.advance(length);
            count -= length;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(bytes: &[u8], frame_bytes: usize) -> Option<LaneFrame> {
        let mut pieces = Pieces::default();
        bytes.chunks(frame_bytes).for_each(|frame| pieces.push(Bytes::copy_from_slice(frame)));
        pieces.push(Bytes::from_static(b"the next message"));
        let ReceivedFrame { head, mut body } = ReceivedFrame::read_from(&mut pieces, bytes.len()).ok()?;
        assert_eq!(pieces.copy_to_bytes(pieces.remaining()), "the next message");
        Some(LaneFrame { body: body.copy_to_bytes(body.remaining()), ..head })
    }

    proptest! {
        #[test]
        fn fuzz_a_frame_is_read_as_the_generated_message_is(
            body in proptest::collection::vec(any::<u8>(), 0..3000),
            noise in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 0..3),
            frame_bytes in 1..2000usize,
        ) {
            let frame = LaneFrame { id: 1, group: 300, replica: 3, kind: 1, body: body.into(), body_crc32: 7 };
            let mut bytes = frame.encode_to_vec();
            for (at, byte) in noise {
                // Only the fields before the body decide how it is read.
                let at = at.index(bytes.len().min(16));
                bytes[at] = byte;
            }
            prop_assert_eq!(read(&bytes, frame_bytes), LaneFrame::decode(&bytes[..]).ok());
        }
    }
}
