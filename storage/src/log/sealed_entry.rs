//! An entry in memory, under a checksum over all that it says, from the moment when it was appended.
//!
//! It waits in the writer's queue, and whoever applies it or sends it to a follower has it from memory. A bit that flips there
//! meanwhile shows when the entry is looked at again. It shows on the disk too: the record's checksum is made of this one, not
//! of the bytes as they are when they are written. A caller that already knows the payload's checksum passes it in,
//! and the payload is not read for the seal at all.
//!
//! Not here: what is done about damage (`reader`), the record (`record`).

use super::record::Seed;
use super::{Entry, PayloadFacts};
use bytes::Bytes;

/// A shorter payload is cheap to copy, and would pin a buffer many times its size.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// An entry, and its checksum when it was appended.
#[derive(Debug, Clone)]
pub(super) struct SealedEntry {
    pub(super) entry: Entry,
    payload_crc: u32,
    head_crc: u32,
    /// The memory that the payload keeps allocated.
    pub(super) pinned_bytes: usize,
}

impl SealedEntry {
    /// Shares a large payload if the size of its buffer is known, and copies any other. The seal is that of the original, so a
    /// copy that went wrong shows.
    pub(super) fn appended(mut entry: Entry, facts: PayloadFacts) -> Self {
        let payload_crc = facts.crc.unwrap_or_else(|| crc32fast::hash(&entry.payload));
        let shared = facts.pinned_bytes.filter(|_| entry.payload.len() >= SHARED_BYTES_MIN);
        if shared.is_none() {
            entry.payload = Bytes::copy_from_slice(&entry.payload);
        }
        let pinned_bytes = shared.unwrap_or(0).max(entry.payload.len());
        SealedEntry { head_crc: head_crc(&entry), payload_crc, pinned_bytes, entry }
    }

    /// Reads every byte of the payload: not for under a lock.
    pub(super) fn new(entry: Entry) -> Self {
        let payload_crc = crc32fast::hash(&entry.payload);
        SealedEntry { head_crc: head_crc(&entry), payload_crc, pinned_bytes: entry.payload.len(), entry }
    }

    /// Whether it is what was appended. Reads every byte, too.
    pub(super) fn is_whole(&self) -> bool {
        head_crc(&self.entry) == self.head_crc && crc32fast::hash(&self.entry.payload) == self.payload_crc
    }

    /// The entry, if it is what was appended.
    pub(super) fn open(self) -> Option<Entry> {
        self.is_whole().then_some(self.entry)
    }

    /// The entry and the checksum that its payload must have. Verifies everything but the payload.
    pub(super) fn open_unverified(self) -> Option<(Entry, u32)> {
        (head_crc(&self.entry) == self.head_crc).then_some((self.entry, self.payload_crc))
    }

    /// The checksum of the payload for a record in the segment of `seed`: of the one that was appended, not read again. Nor does it
    /// fit if anything else of the entry has changed.
    pub(super) fn body_crc(&self, seed: Seed) -> u32 {
        seed.crc_from(head_crc(&self.entry) ^ self.head_crc, self.payload_crc, self.entry.payload.len())
    }
}

/// The checksum of everything but the payload.
fn head_crc(entry: &Entry) -> u32 {
    let mut bytes = [0; 40];
    let numbers = [entry.index, entry.term, entry.leader, entry.time_ms, u64::from(entry.kind)];
    for (field, number) in bytes.as_chunks_mut().0.iter_mut().zip(numbers) {
        *field = number.to_le_bytes();
    }
    crc32fast::hash(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample(payload: &[u8]) -> Entry {
        Entry {
            index: 5,
            term: 2,
            leader: 9,
            kind: 7,
            time_ms: 123,
            payload: Bytes::copy_from_slice(payload),
        }
    }

    /// The same entry in memory that lost a bit: of the payload, or behind it of one of the numbers.
    fn flipped(sealed: &SealedEntry, bit: usize) -> SealedEntry {
        let mut flipped = sealed.clone();
        let entry = &mut flipped.entry;
        let mut payload = entry.payload.to_vec();
        match bit.checked_sub(payload.len() * 8) {
            None => payload[bit / 8] ^= 1 << (bit % 8),
            Some(bit) if bit < 8 => entry.kind ^= 1 << bit,
            Some(bit) => {
                let number = match (bit - 8) / 64 {
                    0 => &mut entry.index,
                    1 => &mut entry.term,
                    2 => &mut entry.leader,
                    _ => &mut entry.time_ms,
                };
                *number ^= 1 << ((bit - 8) % 64);
            }
        }
        entry.payload = payload.into();
        flipped
    }

    #[test]
    fn every_flipped_bit_shows_in_memory_and_in_the_record() {
        let seed = Seed::of_segment(4);
        for payload in [&b"payload"[..], b""] {
            let sealed = SealedEntry::new(sample(payload));
            assert_eq!(sealed.clone().open(), Some(sample(payload)));
            for bit in 0..payload.len() * 8 + 8 + 256 {
                let flipped = flipped(&sealed, bit);
                assert_ne!(flipped.entry, sealed.entry, "bit {bit}");
                assert_ne!(flipped.body_crc(seed), seed.crc(&flipped.entry.payload), "bit {bit}");
                assert_eq!(flipped.open(), None, "bit {bit}");
            }
        }
    }

    proptest! {
        /// The records of whole entries are the same bytes as if they were summed when they are written.
        #[test]
        fn a_record_has_the_checksum_of_its_body(payload in proptest::collection::vec(any::<u8>(), 0..5000), segment: u64) {
            let seed = Seed::of_segment(segment);
            prop_assert_eq!(SealedEntry::new(sample(&payload)).body_crc(seed), seed.crc(&payload));
        }
    }
}
