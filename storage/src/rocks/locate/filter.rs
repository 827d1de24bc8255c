//! Asks the Bloom filter of a table file. All files hash a key alike, and each answers from one cache line.

use super::format::Key;

/// RocksDB's hash of a row's key: the upper half chooses the bits, and the lower half their line.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hash(u64);

impl Hash {
    pub(super) fn of(key: Key) -> Self {
        // The first and the last eight of the key's twelve bytes, read as little-endian.
        let first = ((key >> 32) as u64).swap_bytes() ^ 0xbe4b_a423_396c_feb8;
        let last = (key as u64).swap_bytes() ^ 0x1cad_21f7_2c81_017c;
        let product = u128::from(first) * u128::from(last);
        let sum =
            first.wrapping_add(last).wrapping_add(12).wrapping_add(product as u64 ^ (product >> 64) as u64);
        let mixed = (sum ^ (sum >> 37)).wrapping_mul(0x1656_67b1_9e37_79f9);
        Hash(mixed ^ (mixed >> 32))
    }
}

#[repr(align(64))]
struct Line([u8; 64]);

pub(super) struct Filter {
    /// At least one.
    lines: Vec<Line>,
    probes: u8,
}

impl Filter {
    /// `None` for any other kind of filter.
    pub(super) fn parse(content: &[u8]) -> Option<Self> {
        let (bits, &[0xff, 0, probes @ 1..=30, 0, 0]) = content.split_last_chunk()? else { return None };
        let (lines @ [_, ..], []) = bits.as_chunks() else { return None };
        Some(Filter { lines: lines.iter().copied().map(Line).collect(), probes })
    }

    fn line(&self, hash: Hash) -> &[u8; 64] {
        &self.lines[((u64::from(hash.0 as u32) * self.lines.len() as u64) >> 32) as usize].0
    }

    /// Loads the line of a key. Doing so for many keys in a row lets their cache misses overlap.
    pub(super) fn touch(&self, hash: Hash) {
        std::hint::black_box(self.line(hash)[0]);
    }

    pub(super) fn may_have(&self, hash: Hash) -> bool {
        let (line, mut bits) = (self.line(hash), (hash.0 >> 32) as u32);
        (0..self.probes).all(|_| {
            let bit = (bits >> 23) as usize;
            bits = bits.wrapping_mul(0x9e37_79b9);
            line[bit / 8] >> (bit % 8) & 1 == 1
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.lines[..])
    }
}
