//! A batch of ids, made ready to be sent: repetitions found, keys computed, split by shard and cut to size.
//!
//! Invariants:
//! - every distinct id is in exactly one part, with all its rows in order of appearance;
//! - a part's payload is at most the limit it was cut to, unless a single row is longer.
//!
//! Not here: what the rows hold.

use evershard_proto::key::key_of;
use evershard_proto::v1::ErrorKind;

use crate::Error;
use crate::routing_cache::RoutingTable;

/// Ends a chain of rows.
const END: u32 = u32::MAX;

/// The distinct ids of a batch and where their rows are.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Key of each distinct id, in order of first appearance.
    keys: Vec<u64>,
    /// First row of each distinct id.
    first: Vec<u32>,
    /// Last row so far of each distinct id.
    last: Vec<u32>,
    /// The next row of the same id, for each row.
    next: Vec<u32>,
    /// Open addressing: position in `keys` plus one; 0 is free.
    slots: Vec<u32>,
}

/// Distinct ids for one message to one shard: positions in the batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) group: u64,
    pub(crate) distinct: Vec<u32>,
}

/// Refuses more ids than a [`Batch`] can number.
pub(crate) fn check_count(ids: &[u64]) -> Result<(), Error> {
    if ids.len() < END as usize {
        return Ok(());
    }
    let what = format!("{} ids at once, at most {} are possible", ids.len(), END - 1);
    Err(Error::refused(ErrorKind::TooLarge, what))
}

impl Batch {
    /// Finds the distinct ids, as many as [`check_count`] allows.
    pub(crate) fn new(table: u32, ids: &[u64]) -> Self {
        let mut slots = vec![0_u32; (ids.len() * 2).next_power_of_two().max(16)];
        let (mut keys, mut next) = (vec![0; ids.len()], vec![END; ids.len()]);
        let (mut first, mut last) = (vec![0; ids.len()], vec![0; ids.len()]);
        let (mask, mut count) = (slots.len() - 1, 0);
        for (row, id) in (0..).zip(ids) {
            let key = key_of(table, *id);
            // Whether an id is new is unpredictable, so nothing branches on it: each is entered as if it were, and the
            // entry is kept only if it is.
            (keys[count], first[count], last[count]) = (key, row, row);
            // The key is mixed already: its low bits are as good as any hash.
            let mut at = key as usize & mask;
            let distinct = loop {
                let candidate = (slots[at] as usize).wrapping_sub(1).min(count);
                if keys[candidate] == key {
                    break candidate;
                }
                at = (at + 1) & mask;
            };
            slots[at] = distinct as u32 + 1;
            next[last[distinct] as usize] = row;
            next[row as usize] = END;
            last[distinct] = row;
            count += usize::from(distinct == count);
        }
        keys.truncate(count);
        Batch { keys, first, last, next, slots }
    }

    /// Distinct ids.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The key of a distinct id.
    pub(crate) fn key(&self, distinct: u32) -> u64 {
        self.keys[distinct as usize]
    }

    /// The distinct id that has this key.
    pub(crate) fn find(&self, key: u64) -> Option<u32> {
        let mask = self.slots.len() - 1;
        let mut probes = (key as usize & mask..).map_while(|at| self.slots[at & mask].checked_sub(1));
        probes.find(|distinct| self.key(*distinct) == key)
    }

    /// The rows of a distinct id, in order of appearance.
    pub(crate) fn rows(&self, distinct: u32) -> impl Iterator<Item = usize> + '_ {
        // Without repeated ids the chains need not be read, which saves two cache misses per row.
        let repeats = self.keys.len() < self.next.len();
        let mut row = if repeats { self.first[distinct as usize] } else { distinct };
        std::iter::from_fn(move || {
            let current = row;
            if current == END {
                return None;
            }
            row = if repeats { self.next[current as usize] } else { END };
            Some(current as usize)
        })
    }

    /// The first row of a distinct id.
    pub(crate) fn first_row(&self, distinct: u32) -> usize {
        self.first[distinct as usize] as usize
    }

    /// The last row of a distinct id.
    pub(crate) fn last_row(&self, distinct: u32) -> usize {
        self.last[distinct as usize] as usize
    }

    /// Splits by shard, and cuts so that `row_bytes` a distinct id stay within `bytes_max`.
    pub(crate) fn split(&self, routing: &RoutingTable, row_bytes: usize, bytes_max: usize) -> Vec<Part> {
        let rows_max = (bytes_max / row_bytes.max(1)).max(1);
        let expected = self.keys.len() / routing.shards.len().max(1) * 5 / 4;
        let mut by_shard: Vec<Vec<u32>> =
            routing.shards.iter().map(|_| Vec::with_capacity(expected)).collect();
        for (distinct, key) in self.keys.iter().enumerate() {
            by_shard[routing.shard_of(*key)].push(distinct as u32);
        }
        let mut parts = Vec::new();
        for (shard, distinct) in by_shard.into_iter().enumerate() {
            for piece in distinct.chunks(rows_max) {
                parts.push(Part { group: routing.shards[shard].group, distinct: piece.to_vec() });
            }
        }
        parts
    }
}

/// Adds the row `from` to little-endian floats in place.
pub(crate) fn add_row(to: &mut [u8], from: &[f32]) {
    for (raw, value) in to.as_chunks_mut().0.iter_mut().zip(from) {
        *raw = (f32::from_le_bytes(*raw) + value).to_le_bytes();
    }
}

/// Writes the row `from` as little-endian floats.
pub(crate) fn put_row(to: &mut [u8], from: &[f32]) {
    for (raw, value) in to.as_chunks_mut().0.iter_mut().zip(from) {
        *raw = value.to_le_bytes();
    }
}

/// Reads little-endian floats.
pub(crate) fn get_row(to: &mut [f32], from: &[u8]) {
    for (value, raw) in to.iter_mut().zip(from.as_chunks().0) {
        *value = f32::from_le_bytes(*raw);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn every_row_is_in_one_part_and_in_order(ids in proptest::collection::vec(0u64..50, 0..300), bytes_max in 1usize..200) {
            let batch = Batch::new(3, &ids);
            let mut model: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
            for (row, id) in ids.iter().enumerate() {
                model.entry(key_of(3, *id)).or_default().push(row);
            }
            prop_assert_eq!(batch.len(), model.len());
            let routing = crate::routing_cache::table_for_tests(3);
            let mut seen = BTreeMap::new();
            for part in batch.split(&routing, 8, bytes_max) {
                prop_assert!(part.distinct.len() * 8 <= bytes_max.max(8));
                for distinct in part.distinct {
                    let key = batch.key(distinct);
                    prop_assert_eq!(routing.shards[routing.shard_of(key)].group, part.group);
                    seen.insert(key, batch.rows(distinct).collect::<Vec<_>>());
                }
            }
            prop_assert_eq!(seen, model);
        }
    }
}
