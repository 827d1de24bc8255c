//! Which bytes on their way a checksum of ours covers: those of a field that has its crc32 in the field right behind it, or in its own head.
//! Frames between servers are of the first kind (`LaneFrame` in raft.proto), votes and heartbeats as well as entries, and so are the rows of a
//! reply; what clients push is of the second (docs/internals/formats.md).
//!
//! A bit that flips there must be noticed. The few bytes around them (numbers and lengths of messages, heads of gRPC and HTTP/2) have no checksum
//! but TCP's: a bit that flips there may say something else than was said, and only TLS would notice.
//!
//! Not here: flipping (`connection`).

use std::ops::Range;

use evershard_proto::push_body::KIND_PUSH;

/// How protobuf says what a field is, in the lowest bits of its tag.
const KIND_BITS: u8 = 7;
const OF_BYTES: u8 = 2;
const OF_FOUR_BYTES: u8 = 5;
/// Of a push, before what its checksum covers.
const PUSH_HEAD: usize = 8;

/// The first such field that is whole among these bytes.
pub(super) fn first_covered(bytes: &[u8]) -> Option<Range<usize>> {
    let tags = bytes.iter().enumerate().filter(|(_, byte)| *byte & KIND_BITS == OF_BYTES);
    tags.map(|(at, _)| at + 1).find_map(|at| covered_at(bytes, at))
}

/// The field whose length is said at `at`.
fn covered_at(bytes: &[u8], at: usize) -> Option<Range<usize>> {
    let (length, begins) = length_at(bytes, at)?;
    let ends = begins + length;
    let body = bytes.get(begins..ends)?;
    if is_push(body) {
        return Some(begins + PUSH_HEAD..ends);
    }
    let [tag, crc32 @ ..] = *bytes.get(ends..)?.first_chunk::<5>()?;
    let is_covered =
        length > 0 && tag & KIND_BITS == OF_FOUR_BYTES && u32::from_le_bytes(crc32) == crc32fast::hash(body);
    is_covered.then_some(begins..ends)
}

fn is_push(body: &[u8]) -> bool {
    let Some((head, rest)) = body.split_first_chunk::<PUSH_HEAD>() else { return false };
    let [kind, _, _, _, crc32 @ ..] = *head;
    kind == KIND_PUSH && !rest.is_empty() && u32::from_le_bytes(crc32) == crc32fast::hash(rest)
}

/// A length of one or two bytes, and where what has it begins. What is longer is in no piece as a whole.
fn length_at(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    match *bytes.get(at..)? {
        [low @ ..0x80, ..] => Some((usize::from(low), at + 1)),
        [low, high @ ..0x80, ..] => Some((usize::from(low & 0x7f) | (usize::from(high) << 7), at + 2)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As servers send it.
    const FRAME: &[u8] = include_bytes!("../../../../proto/golden/lane-frame.bin");

    #[test]
    fn the_body_of_a_frame_is_covered_wherever_it_is() {
        let body = first_covered(FRAME).unwrap();
        assert_eq!(&FRAME[body.clone()], b"body");
        let before = &b"* not what it looks like 5"[..];
        let later = first_covered(&[before, FRAME, FRAME].concat()).unwrap();
        assert_eq!(later, body.start + before.len()..body.end + before.len());
    }

    #[test]
    fn a_push_is_covered_behind_its_head() {
        let rest = b"what is pushed";
        let push = [&[KIND_PUSH, 1, 0, 0][..], &crc32fast::hash(rest).to_le_bytes(), rest].concat();
        let bytes = [&[0x0a, push.len() as u8][..], &push].concat();
        assert_eq!(first_covered(&bytes).map(|body| &bytes[body]), Some(&rest[..]));
    }

    #[test]
    fn what_is_cut_off_or_damaged_already_is_not_covered() {
        for end in 0..FRAME.len() {
            assert_eq!(first_covered(&FRAME[..end]), None, "of {end} bytes");
        }
        let mut damaged = FRAME.to_vec();
        damaged[first_covered(FRAME).unwrap().start] ^= 1;
        assert_eq!(first_covered(&damaged), None);
    }

    #[test]
    fn a_long_body_is_found_by_its_length_of_two_bytes() {
        let body = [7; 300];
        let crc32 = crc32fast::hash(&body).to_le_bytes();
        let bytes = [&[0x2a, 0xac, 0x02][..], &body, &[0x35], &crc32].concat();
        assert_eq!(first_covered(&bytes), Some(3..303));
    }
}
