//! Writes the log entry of a part of a step in one pass.
//!
//! The result has the bytes of [`ShardCommand::encode`]. But the rows are written straight into it, and its checksum is
//! derived from that of the body, so they are copied once and read once.
//!
//! ```text
//! command header | job, step, part, ... | push body
//! `-------- in the headroom ---------'
//! ```

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::push_body::PushBodyBuilder;
use crate::shard_command::{self, ShardCommand};
use crate::v1::{PreparedEntry, PreparedPart};

/// The longest head fits.
const HEADROOM_BYTES: usize = 96;
/// The numbers of `PreparedEntry.prepare` and `PreparedPart.body`.
const PREPARE_FIELD: u32 = 4;
const BODY_FIELD: u32 = 3;

/// The kind of entry that carries each part of a step's sum.
#[derive(Debug, Clone, Copy)]
pub struct StepEntry {
    /// The job's permanent number.
    pub job: u64,
    /// Steps done before this one.
    pub step: u64,
    /// With a ballot, the parts are prepared. Without one, they are applied at once.
    pub ballot: Option<u64>,
}

impl StepEntry {
    /// A builder for a body of `body_bytes`, to be given to [`StepEntry::encode`].
    #[must_use]
    pub fn builder(body_bytes: usize) -> PushBodyBuilder {
        PushBodyBuilder::with_headroom(HEADROOM_BYTES, body_bytes)
    }

    /// The entry for part `part` of `of`.
    #[must_use]
    pub fn encode(self, part: u32, of: u32, body: PushBodyBuilder) -> Bytes {
        body.finish_behind(u64::from(part) + 1, self.step, |body| {
            let mut head = match self.ballot {
                Some(ballot) => {
                    self.prepared_head(ballot, PreparedPart { part, of, body: Bytes::new() }, body)
                }
                None => self.applied_head(part, of, body),
            };
            let crc = shard_command::checksum_around(&head, body);
            head[4..8].copy_from_slice(&crc.to_le_bytes());
            head
        })
    }

    fn applied_head(self, part: u32, of: u32, body: &[u8]) -> Vec<u8> {
        // The entry's version depends on that of the body, which is its second byte.
        const VERSION_END: usize = 2;
        let body = Bytes::copy_from_slice(&body[..VERSION_END]);
        let short = ShardCommand::Step { job: self.job, step: self.step, part, of, body }.encode();
        short[..short.len() - VERSION_END].to_vec()
    }

    fn prepared_head(self, ballot: u64, without_body: PreparedPart, body: &[u8]) -> Vec<u8> {
        let mut part = without_body.encode_to_vec();
        encode_key(BODY_FIELD, WireType::LengthDelimited, &mut part);
        encode_varint(body.len() as u64, &mut part);

        let without_action = PreparedEntry { job: self.job, step: self.step, ballot, action: None };
        let mut head = ShardCommand::Prepared(without_action).encode().to_vec();
        encode_key(PREPARE_FIELD, WireType::LengthDelimited, &mut head);
        encode_varint((part.len() + body.len()) as u64, &mut head);
        head.extend(part);
        head
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::push_body::{self, Encoding, Operation};
    use crate::v1::prepared_entry::Action;

    fn filled(mut body: PushBodyBuilder, rows: u64, is_counted: bool) -> (PushBodyBuilder, *const u8) {
        let keys = Vec::from_iter(0..rows);
        let payload = if is_counted {
            body.counted_section(1, Encoding::F32, 1, None, &keys, &vec![2; keys.len()])
        } else {
            body.section(1, Operation::Gradient, Encoding::F32, 1, None, &keys)
        };
        payload.fill(7);
        let end = payload.as_ptr_range().end;
        (body, end)
    }

    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![0..3u64, any::<u64>(), Just(u64::MAX)]
    }

    proptest! {
        #[test]
        fn an_entry_has_the_bytes_of_its_command_and_its_rows_are_not_moved(
            (job, step, ballot) in (number(), number(), proptest::option::of(number())),
            (part, of, rows, is_counted) in (number(), number(), 1..1500u64, any::<bool>()),
        ) {
            let [part, of] = [part as u32, of as u32];
            let body = filled(PushBodyBuilder::new(0), rows, is_counted).0.finish(0, u64::from(part) + 1, step);
            let (builder, rows_end) = filled(StepEntry::builder(body.len()), rows, is_counted);
            let command = match ballot {
                Some(ballot) => {
                    let action = Some(Action::Prepare(PreparedPart { part, of, body }));
                    ShardCommand::Prepared(PreparedEntry { job, step, ballot, action })
                }
                None => ShardCommand::Step { job, step, part, of, body },
            };
            let entry = StepEntry { job, step, ballot }.encode(part, of, builder);
            prop_assert_eq!(&entry, &command.encode());
            prop_assert_eq!(entry.as_ptr_range().end, rows_end);
            prop_assert_eq!(push_body::checksum_with_header(&entry), crc32fast::hash(&entry));
        }
    }

    #[test]
    fn a_flipped_bit_of_a_prepared_part_fails_the_checksum_of_its_entry_or_of_its_body() {
        let entry = StepEntry { job: 1, step: 2, ballot: Some(3) };
        let intact = entry.encode(0, 1, filled(StepEntry::builder(0), 3, false).0);
        // Bytes 2 and 3 are reserved, and the first two say how the rest is read.
        for bit in 32..intact.len() * 8 {
            let mut flipped = intact.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            match ShardCommand::decode_shared(&flipped.into()) {
                Ok(ShardCommand::Prepared(PreparedEntry { action: Some(Action::Prepare(part)), .. })) => {
                    assert!(!push_body::is_intact(&part.body), "bit {bit}");
                }
                other => assert!(other.is_err(), "bit {bit}"),
            }
        }
    }
}
