//! The body of an outgoing frame: a list of pieces that are copied at most once, into the transport's buffer.

use bytes::{BufMut, Bytes};
use evershard_proto::checksum;
use evershard_proto::stream::Encode;
use evershard_proto::v1::LaneFrame;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

/// The field number of `LaneFrame.body`.
pub(super) const BODY_FIELD: u32 = 5;

/// A frame's body and the checksum that it must have.
#[derive(Debug, Default)]
pub struct Body {
    pieces: Vec<Bytes>,
    len: usize,
    crc: u32,
}

impl Body {
    /// A body of one piece.
    #[must_use]
    pub fn ready(bytes: Bytes) -> Self {
        let mut body = Body::default();
        body.push(bytes, None);
        body
    }

    /// A body of the one piece that `make` returns.
    #[must_use]
    pub fn lazy(make: impl FnOnce() -> Bytes + Send + 'static) -> Self {
        Body::ready(make())
    }

    /// Appends a piece, which is not read if its CRC-32 is given.
    pub(super) fn push(&mut self, piece: Bytes, crc: Option<u32>) {
        self.crc = match crc {
            Some(crc) => checksum::concat(self.crc, crc, piece.len()),
            None => {
                let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
                hasher.update(&piece);
                hasher.finalize()
            }
        };
        self.len += piece.len();
        self.pieces.push(piece);
    }

    /// The CRC-32 that the receiver compares.
    #[must_use]
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// Joins the pieces.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.pieces.concat().into()
    }
}

/// Encodes as the `LaneFrame` with the fields of `head`, and the bytes and checksum of `body`.
pub(super) struct OutgoingFrame {
    pub(super) head: LaneFrame,
    pub(super) body: Body,
}

impl OutgoingFrame {
    fn tail(&self) -> LaneFrame {
        LaneFrame { body_crc32: self.body.crc, ..LaneFrame::default() }
    }
}

impl Encode for OutgoingFrame {
    fn wire_len(&self) -> usize {
        let body = key_len(BODY_FIELD) + encoded_len_varint(self.body.len as u64) + self.body.len;
        self.head.wire_len() + body + self.tail().wire_len()
    }

    fn write_to(&self, out: &mut impl BufMut) {
        self.head.write_to(out);
        encode_key(BODY_FIELD, WireType::LengthDelimited, out);
        encode_varint(self.body.len as u64, out);
        self.body.pieces.iter().for_each(|piece| out.put(piece.clone()));
        self.tail().write_to(out);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn pieces_encode_as_the_generated_message_does() {
        let bytes = Bytes::from_iter(0..=255);
        let mut body = Body::ready(bytes.slice(..10));
        body.push(bytes.slice(10..200), Some(crc32fast::hash(&bytes[10..200])));
        body.push(bytes.slice(200..), None);
        let head = LaneFrame { id: 1, group: 2, replica: 3, kind: 4, ..LaneFrame::default() };
        let expected = LaneFrame { body_crc32: crc32fast::hash(&bytes), body: bytes, ..head }.encode_to_vec();
        let (frame, mut found) = (OutgoingFrame { head, body }, Vec::new());
        frame.write_to(&mut found);
        assert_eq!((frame.wire_len(), found), (expected.len(), expected));
    }
}
