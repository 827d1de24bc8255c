//! A piece of a group's log as bytes. All numbers little-endian.
//!
//! ```text
//! magic 8 | version u32 | kind u32 | group u64 | first u64 | entries u64
//! term u64 | leader u64       of the entry before the first
//! missing_from u64            entries from here to the first were never archived; equal to the first when none are missing
//! lag_ms u64 | until_ms u64
//! each entry: term u64 | leader u64 | time_ms u64 | length u32 | kind u8 | payload
//! crc32 u32                   of all before it
//! ```
//!
//! Invariant: a decoder takes no memory by a length that it has only read.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::error::SegmentFault;

const MAGIC: &[u8; 8] = b"EVSHARC\0";
const VERSION: u32 = 1;
/// For messages.
pub(super) const VERSION_READ: u32 = VERSION;
const HEAD_BYTES: usize = 80;
const ENTRY_HEAD_BYTES: usize = 29;
const CRC_BYTES: usize = 4;
/// That a leader's clock was behind the wall's is not known.
const NOT_KNOWN: u64 = u64::MAX;

/// What a segment holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentKind {
    /// Entries of the log.
    Entries,
    /// One entry that stands for all up to it: its payload is the state as of it.
    State,
}

/// An entry as the log has it; its index follows from its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that proposed it.
    pub term: u64,
    /// That leader.
    pub leader: u64,
    /// Leader time, milliseconds.
    pub time_ms: u64,
    /// What the payload is, in the log's numbers.
    pub kind: u8,
    /// The payload.
    pub payload: Bytes,
}

impl Entry {
    /// Whether both can be the entry at one index of one log. Only commands have a time, and the same bytes on every replica.
    #[must_use]
    pub fn is_same(&self, other: &Entry) -> bool {
        (self.term, self.leader, self.time_ms) == (other.term, other.leader, other.time_ms)
            && (self.time_ms == 0 || self.payload == other.payload)
    }
}

/// A piece of a group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// What it holds.
    pub kind: SegmentKind,
    /// Whose log.
    pub group: u64,
    /// Index of the first entry.
    pub first: u64,
    /// Term and leader of the entry before it; zeros when there is none.
    pub before: (u64, u64),
    /// Entries from this index on, up to the first, had left the log before they were archived.
    pub missing_from: Option<u64>,
    /// How far the time of the entries' leader was behind its wall clock; `None` when that is not known.
    pub lag_ms: Option<u64>,
    /// Everything that the group had answered by this time of the wall clock is archived with this segment; 0: more was waiting.
    pub until_ms: u64,
    /// In order, without gaps.
    pub entries: Vec<Entry>,
}

impl Segment {
    /// The index behind its last entry.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.first.saturating_add(self.entries.len() as u64)
    }

    /// The entry at an index, if it has that.
    #[must_use]
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Lays it out.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let payloads: usize = self.entries.iter().map(|entry| ENTRY_HEAD_BYTES + entry.payload.len()).sum();
        let mut bytes = BytesMut::with_capacity(HEAD_BYTES + payloads + CRC_BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(match self.kind {
            SegmentKind::Entries => 0,
            SegmentKind::State => 1,
        });
        let (term, leader) = self.before;
        let missing_from = self.missing_from.unwrap_or(self.first);
        let lag_ms = self.lag_ms.unwrap_or(NOT_KNOWN);
        let count = self.entries.len() as u64;
        for word in [self.group, self.first, count, term, leader, missing_from, lag_ms, self.until_ms] {
            bytes.put_u64_le(word);
        }
        for entry in &self.entries {
            bytes.put_u64_le(entry.term);
            bytes.put_u64_le(entry.leader);
            bytes.put_u64_le(entry.time_ms);
            bytes.put_u32_le(entry.payload.len() as u32);
            bytes.put_u8(entry.kind);
            bytes.put_slice(&entry.payload);
        }
        let crc = crc32fast::hash(&bytes);
        bytes.put_u32_le(crc);
        bytes.freeze()
    }

    /// Reads what [`Segment::encode`] laid out. Payloads share the bytes' memory.
    ///
    /// # Errors
    /// [`SegmentFault`]: it is no segment, of another version, or damaged.
    pub fn decode(bytes: &Bytes) -> Result<Self, SegmentFault> {
        if bytes.len() < HEAD_BYTES + CRC_BYTES || &bytes[..8] != MAGIC {
            return Err(SegmentFault::Magic);
        }
        let (body, crc) = (bytes.slice(..bytes.len() - CRC_BYTES), &bytes[bytes.len() - CRC_BYTES..]);
        let mut rest = body.slice(8..);
        let version = rest.get_u32_le();
        if version != VERSION {
            return Err(SegmentFault::Version { found: version });
        }
        if crc != crc32fast::hash(&body).to_le_bytes() {
            return Err(SegmentFault::Checksum);
        }
        let kind = match rest.get_u32_le() {
            0 => SegmentKind::Entries,
            1 => SegmentKind::State,
            found => return Err(SegmentFault::Malformed { what: format!("kind {found}") }),
        };
        let mut word = || rest.get_u64_le();
        let (group, first, count) = (word(), word(), word());
        let (before, missing_from, lag_ms, until_ms) = ((word(), word()), word(), word(), word());
        let malformed = |what: &str| SegmentFault::Malformed { what: what.into() };
        if missing_from > first || first.checked_add(count).is_none() {
            return Err(malformed("entries beyond the last one"));
        }
        if kind == SegmentKind::State && count != 1 {
            return Err(malformed("an invalid state record"));
        }
        let mut entries = Vec::new();
        for _ in 0..count {
            if rest.len() < ENTRY_HEAD_BYTES {
                return Err(malformed("an entry that is cut short"));
            }
            let (term, leader, time_ms) = (rest.get_u64_le(), rest.get_u64_le(), rest.get_u64_le());
            let (length, kind) = (rest.get_u32_le() as usize, rest.get_u8());
            if rest.len() < length {
                return Err(malformed("a payload that is cut short"));
            }
            entries.push(Entry { term, leader, time_ms, kind, payload: rest.split_to(length) });
        }
        if !rest.is_empty() {
            return Err(malformed("bytes after the last entry"));
        }
        Ok(Segment {
            kind,
            group,
            first,
            before,
            missing_from: Some(missing_from).filter(|from| *from != first),
            lag_ms: Some(lag_ms).filter(|lag| *lag != NOT_KNOWN),
            until_ms,
            entries,
        })
    }
}
