//! Parses the parts of RocksDB's table files that a lookup needs: format version 6, with XXH3 checksums and no compression.
//!
//! ```text
//! file    data blocks | filter | index | properties | metaindex | footer
//! block   entries | restart offsets, u32 each | their number and flags, u32 | compression u8 | checksum u32
//! entry   bytes shared with the last key | further bytes | bytes of the value | these bytes | the value    (numbers are varints)
//! ```
//!
//! Every function returns `None` for anything else, whether that is damage or a form of another release. RocksDB then reads the
//! row, and tells the two apart.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::keyspace::DiskKey;

pub(super) const FOOTER_BYTES: usize = 53;
const TRAILER_BYTES: usize = 5;
/// A row's key, and then its kind and sequence number.
const KEY_BYTES: usize = DiskKey::ROW_BYTES + 8;
const KIND_DELETION: u8 = 0;
const KIND_VALUE: u8 = 1;

/// A row's key as a number, which keeps the order.
pub(super) type Key = u128;

/// Cuts longer bytes, and fills shorter ones with zeros.
pub(super) fn key_of(bytes: &[u8]) -> Key {
    let (mut wide, length) = ([0; 16], bytes.len().min(DiskKey::ROW_BYTES));
    wide[4..][..length].copy_from_slice(&bytes[..length]);
    Key::from_be_bytes(wide)
}

/// Where a block is, with its trailer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

impl Span {
    fn new(offset: u64, content_bytes: u64) -> Option<Self> {
        let bytes = u32::try_from(content_bytes.checked_add(TRAILER_BYTES as u64)?).ok()?;
        let offset = u32::try_from(offset).ok()?;
        offset.checked_add(bytes).map(|_| Span { offset, bytes })
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Span::new(varint(bytes)?, varint(bytes)?)
    }
}

/// What makes the checksums of one file differ from those of another.
#[derive(Debug, Clone, Copy)]
pub(super) struct Salt(u32);

impl Salt {
    fn checksum(self, content: &[u8], last: u8, offset: u32) -> u32 {
        (xxh3_64(content) as u32 ^ u32::from(last).wrapping_mul(0x6b90_83d9)).wrapping_add(self.0 ^ offset)
    }

    /// The content of a block that was read at `offset`, if its checksum matches.
    pub(super) fn verify(self, block: &[u8], offset: u32) -> Option<&[u8]> {
        let (content, [compression, checksum @ ..]) = block.split_last_chunk::<TRAILER_BYTES>()?;
        (*compression == 0 && self.checksum(content, 0, offset) == u32::from_le_bytes(*checksum))
            .then_some(content)
    }
}

/// The salt and the metaindex of a file whose footer is at `offset`.
pub(super) fn footer(mut bytes: [u8; FOOTER_BYTES], offset: u32) -> Option<(Salt, Span)> {
    const HEAD: [u8; 5] = [4, 0x3e, 0, 0x7a, 0];
    const TAIL: [u8; 12] = [6, 0, 0, 0, 0xf7, 0xcf, 0xf4, 0x85, 0xb7, 0x41, 0xe2, 0x88];
    let [checksum, salt, metaindex] =
        [5, 9, 13].map(|at| u32::from_le_bytes(std::array::from_fn(|n| bytes[at + n])));
    let is_known =
        bytes.starts_with(&HEAD) && bytes.ends_with(&TAIL) && bytes[17..41] == [0; 24] && salt != 0;
    bytes[5..9].fill(0);
    let ([content @ .., last], salt) = (bytes, Salt(salt));
    let start = offset.checked_sub(metaindex)?.checked_sub(TRAILER_BYTES as u32)?;
    (is_known && salt.checksum(&content, last, offset) == checksum)
        .then_some((salt, Span::new(start.into(), metaindex.into())?))
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn length(bytes: &mut &[u8]) -> Option<usize> {
    usize::try_from(varint(bytes)?).ok()
}

/// The entries of a block's content.
fn entries(content: &[u8]) -> Option<&[u8]> {
    /// Says only that an interpolating search would pay.
    const IS_UNIFORM: u32 = 1 << 29;
    let (rest, last) = content.split_last_chunk()?;
    let restarts = Some(u32::from_le_bytes(*last) & !IS_UNIFORM).filter(|restarts| *restarts < 1 << 28)?;
    rest.get(..rest.len().checked_sub(restarts as usize * 4)?)
}

/// Turns the last entry's key into the next one.
fn next_key(key: &mut Vec<u8>, (shared, own): (usize, usize), bytes: &mut &[u8]) -> Option<()> {
    key.get(..shared)?;
    key.truncate(shared);
    key.extend_from_slice(bytes.split_off(..own)?);
    Some(())
}

/// The metaindex or the properties.
pub(super) fn names(content: &[u8]) -> Option<BTreeMap<Vec<u8>, &[u8]>> {
    /// Each has a copy of its name.
    const NAME_BYTES_MAX: usize = 256;
    let (mut bytes, mut name, mut found) = (entries(content)?, Vec::new(), BTreeMap::new());
    while !bytes.is_empty() {
        let (key, value) = ((length(&mut bytes)?, length(&mut bytes)?), length(&mut bytes)?);
        next_key(&mut name, key, &mut bytes).filter(|()| name.len() <= NAME_BYTES_MAX)?;
        found.insert(name.clone(), bytes.split_off(..value)?);
    }
    Some(found)
}

/// Whether the keys of the index have sequence numbers. `None` unless the file is searched as this module does it.
pub(super) fn index_has_sequences(properties: &[u8]) -> Option<bool> {
    const EXPECTED: [(&[u8], &[u8]); 5] = [
        (b"rocksdb.block.based.table.index.type", &[0; 4]),
        (b"rocksdb.block.based.table.whole.key.filtering", b"1"),
        (b"rocksdb.comparator", b"leveldb.BytewiseComparator"),
        (b"rocksdb.index.value.is.delta.encoded", &[1]),
        (b"rocksdb.num.range-deletions", &[0]),
    ];
    let properties = names(properties)?;
    let has_sequences = *properties.get(&b"rocksdb.index.key.is.user.key"[..])? == [0];
    EXPECTED.iter().all(|(name, value)| properties.get(*name) == Some(value)).then_some(has_sequences)
}

/// A data block, with the highest key that belongs to it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    last: [u8; DiskKey::ROW_BYTES],
    pub(super) span: Span,
}

impl Block {
    pub(super) fn last(&self) -> Key {
        key_of(&self.last)
    }
}

/// The data blocks in order. An entry has no length of its value. If it shares bytes, its block follows the last one, and the value
/// is the difference of their sizes.
pub(super) fn index(content: &[u8], has_sequences: bool) -> Option<Vec<Block>> {
    let (mut bytes, mut key, mut blocks) = (entries(content)?, Vec::new(), Vec::<Block>::new());
    while !bytes.is_empty() {
        let (shared, own) = (length(&mut bytes)?, length(&mut bytes)?);
        next_key(&mut key, (shared, own), &mut bytes)?;
        let span = if shared == 0 {
            Span::decode(&mut bytes)?
        } else {
            let (before, zigzag) = (blocks.last()?.span, varint(&mut bytes)?);
            let change = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
            let content = u64::from(before.bytes - TRAILER_BYTES as u32).checked_add_signed(change)?;
            Span::new((before.offset + before.bytes).into(), content)?
        };
        let separator = key.get(..key.len().checked_sub(if has_sequences { 8 } else { 0 })?)?;
        let last = match separator.len() {
            // A key that begins with a shortened separator sorts behind it.
            ..DiskKey::ROW_BYTES => key_of(separator).checked_sub(1)?,
            DiskKey::ROW_BYTES => key_of(separator),
            _ => return None,
        };
        if blocks.last().is_some_and(|before| before.last() > last) {
            return None;
        }
        blocks.push(Block { last: *last.to_be_bytes().last_chunk()?, span });
    }
    blocks.shrink_to_fit();
    Some(blocks)
}

/// What a data block says of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry<'a> {
    Value(&'a [u8]),
    Deleted,
    Absent,
}

/// The newest entry of a key, which is its first.
pub(super) fn find(content: &[u8], wanted: Key) -> Option<Entry<'_>> {
    let (mut bytes, mut key, mut known) = (entries(content)?, [0; KEY_BYTES], 0);
    while !bytes.is_empty() {
        let (shared, own, value) = (length(&mut bytes)?, length(&mut bytes)?, length(&mut bytes)?);
        if shared > known || own != KEY_BYTES - shared {
            return None;
        }
        key[shared..].copy_from_slice(bytes.split_off(..own)?);
        known = KEY_BYTES;
        let value = bytes.split_off(..value)?;
        match (key_of(&key).cmp(&wanted), key[DiskKey::ROW_BYTES]) {
            (std::cmp::Ordering::Less, _) => {}
            (std::cmp::Ordering::Greater, _) => break,
            (_, KIND_VALUE) => return Some(Entry::Value(value)),
            (_, KIND_DELETION) => return Some(Entry::Deleted),
            _ => return None,
        }
    }
    Some(Entry::Absent)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::filter::{Filter, Hash};
    use super::*;

    /// Rows 2, 4 and so on of table 1, of which every third is deleted.
    fn data_block(rows: u8) -> Vec<u8> {
        let mut bytes = Vec::new();
        for row in 1..=rows {
            let key = [
                &DiskKey::Row { table: 1, key: u64::from(row) * 2 }.to_bytes()[..],
                &[u8::from(row % 3 != 0)],
                &[0; 7],
            ];
            let shared = if row == 1 { 0 } else { 11 };
            bytes.extend([shared, KEY_BYTES as u8 - shared, 1]);
            bytes.extend(&key.concat()[shared.into()..]);
            bytes.push(row);
        }
        [&bytes[..], &[0; 4], &1_u32.to_le_bytes()].concat()
    }

    fn parse_as_everything(bytes: &[u8], key: Key) {
        if let Some(Entry::Value(value)) = find(bytes, key) {
            assert!(value.len() < bytes.len());
        }
        for has_sequences in [false, true] {
            assert!(index(bytes, has_sequences).unwrap_or_default().is_sorted_by_key(Block::last));
        }
        assert_eq!(index_has_sequences(bytes), None);
        assert_eq!(Salt(1).verify(bytes, 0), None);
        assert!(bytes.last_chunk().and_then(|last| footer(*last, u32::MAX)).is_none());
        if let Some(filter) = Filter::parse(bytes) {
            filter.may_have(Hash::of(key));
        }
    }

    #[test]
    fn a_block_has_values_deletions_and_gaps() {
        let block = data_block(5);
        let entries = [2, 3, 6, 10, 11].map(|key| find(&block, 1 << 64 | key));
        assert_eq!(
            entries,
            [Entry::Value(&[1]), Entry::Absent, Entry::Deleted, Entry::Value(&[5]), Entry::Absent].map(Some)
        );
    }

    #[test]
    fn a_block_with_unknown_flags_is_not_searched() {
        for flag in [0x80, 0x40, 0x10] {
            let mut block = data_block(5);
            *block.last_mut().unwrap() |= flag;
            assert_eq!(find(&block, 1 << 64 | 2), None);
        }
    }

    proptest! {
        #[test]
        fn fuzz_table_blocks(
            noise in prop::collection::vec(prop_oneof![0..24_u8, any::<u8>(), Just(0xff)], 0..200),
            (rows, key) in (0..40_u8, 0..90_u128),
            damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..4),
        ) {
            parse_as_everything(&noise, key);
            parse_as_everything(&[&noise[..], &[0; 4]].concat(), key);
            parse_as_everything(&[&noise[..], &[0xff, 0, 9, 0, 0]].concat(), key);
            let mut block = data_block(rows);
            damage.iter().for_each(|(at, byte)| *at.get_mut(&mut block) = *byte);
            parse_as_everything(&block, 1 << 64 | key);
        }
    }
}
