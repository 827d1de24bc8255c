//! CRC-32 arithmetic that lets a payload's checksum follow it between formats without another pass over its bytes.

use crc32fast::Hasher;

use crate::v1::NewWeights;

impl NewWeights {
    /// The value for `crc32`.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        concat(crc32fast::hash(&self.keys), crc32fast::hash(&self.rows), self.rows.len())
    }
}

/// One checksum for a list of them.
#[must_use]
pub fn of_list(checksums: impl Iterator<Item = u32>) -> u32 {
    let mut hasher = Hasher::new();
    checksums.for_each(|checksum| hasher.update(&checksum.to_le_bytes()));
    hasher.finalize()
}

/// The checksum of a concatenation, from the checksums of its two parts.
#[must_use]
pub fn concat(prefix: u32, suffix: u32, suffix_len: usize) -> u32 {
    if suffix_len == 0 {
        return prefix ^ suffix;
    }
    let mut hasher = Hasher::new_with_initial(prefix);
    hasher.combine(&Hasher::new_with_initial_len(suffix, suffix_len as u64));
    hasher.finalize()
}

/// The checksum of `bytes[at..]`, from the checksum of all of `bytes`. Reads only `bytes[..at]`.
#[must_use]
pub fn suffix(bytes: &[u8], whole: u32, at: usize) -> u32 {
    // Concatenation XORs the shifted prefix in, so doing it again takes the prefix out.
    concat(crc32fast::hash(&bytes[..at]), whole, bytes.len() - at)
}

#[cfg(test)]
mod tests {
    use crc32fast::hash;

    #[test]
    fn derived_checksums_equal_computed_ones_at_every_split() {
        let bytes: Vec<u8> = (0..300_u32).map(|n| (n * n) as u8).collect();
        for at in 0..=bytes.len() {
            let (head, tail) = bytes.split_at(at);
            assert_eq!(super::concat(hash(head), hash(tail), tail.len()), hash(&bytes));
            assert_eq!(super::suffix(&bytes, hash(&bytes), at), hash(tail));
        }
    }
}
