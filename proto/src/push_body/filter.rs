//! Cuts a push body by key range, for a shard that was split.

use std::ops::RangeInclusive;

use super::{Operation, PushBody, PushBodyBuilder};
use crate::key::id_of;

impl PushBody<'_> {
    /// The rows whose keys are in `keys`, in the same order and with the same bytes. Sections without such rows are
    /// dropped, so the result may be empty. A clear applies to every range, and so does a section of gradients without rows.
    #[must_use]
    pub fn rows_in(&self, keys: &RangeInclusive<u64>) -> PushBodyBuilder {
        let mut builder = PushBodyBuilder::new(0);
        for section in self.sections() {
            let (table, operation, encoding) = (section.table, section.operation, section.encoding);
            if operation == Operation::Clear {
                builder.clear(table);
            }
            let (rows, kept): (Vec<usize>, Vec<u64>) =
                section.keys().enumerate().filter(|(_, key)| keys.contains(key)).unzip();
            if rows.is_empty() && (section.count() > 0 || operation != Operation::Gradient) {
                continue;
            }
            let counts: Vec<u32> =
                rows.iter().filter(|_| section.is_counted()).map(|row| section.occurrences(*row)).collect();
            let payload = if section.has_ids() {
                let ids: Vec<u64> = kept.iter().map(|key| id_of(table, *key)).collect();
                builder.id_section(table, (operation, encoding), (section.dim, section.lr), &ids, &counts)
            } else if section.is_counted() {
                builder.counted_section(table, encoding, section.dim, section.lr, &kept, &counts)
            } else {
                builder.section(table, operation, encoding, section.dim, section.lr, &kept)
            };
            if !payload.is_empty() {
                let places = payload.chunks_exact_mut(encoding.row_bytes(section.dim as usize));
                places.zip(rows).for_each(|(place, row)| place.copy_from_slice(section.row(row)));
            }
        }
        builder
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::key::{key_of, mix64};
    use crate::push_body::Encoding;

    /// A random body that depends on `seed` alone, built from only the rows in `range`.
    fn body(seed: u64, range: &RangeInclusive<u64>) -> Bytes {
        use Operation::{Add, Gradient, Remove, Replace, Set};
        let mut state = mix64(seed);
        let mut below = |bound: u64| {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            mix64(state) % bound
        };
        let mut builder = PushBodyBuilder::new(0);
        let kind = below(10);
        if kind == 0 {
            builder.clear(7);
            return builder.finish(1, 2, 3);
        }
        for table in 1..=1 + below(3) as u32 {
            let operation =
                if kind == 1 { Replace } else { [Gradient, Gradient, Set, Add, Remove][below(5) as usize] };
            let encoding = Encoding::ALL[below(if operation == Gradient { 4 } else { 1 }) as usize];
            let (dim, lr) = (1 + below(5) as u32, (below(2) == 0).then_some(0.25));
            let (has_ids, is_counted) =
                (operation != Replace && below(2) == 0, operation == Gradient && below(2) == 0);
            let mut ids: Vec<u64> = (0..below(20)).map(|_| below(u64::MAX) >> below(64)).collect();
            if has_ids {
                ids = BTreeSet::from_iter(ids).into_iter().collect();
            }
            ids.retain(|id| range.contains(&key_of(table, *id)));
            let keys: Vec<u64> = ids.iter().map(|id| key_of(table, *id)).collect();
            let counts: Vec<u32> = keys.iter().filter(|_| is_counted).map(|key| *key as u32 | 1).collect();
            let payload = match (keys.is_empty(), has_ids, is_counted) {
                (true, ..) => continue,
                (_, true, _) => builder.id_section(table, (operation, encoding), (dim, lr), &ids, &counts),
                (.., true) => builder.counted_section(table, encoding, dim, lr, &keys, &counts),
                _ => builder.section(table, operation, encoding, dim, lr, &keys),
            };
            for (row, key) in payload.chunks_exact_mut(encoding.row_bytes(dim as usize)).zip(keys) {
                row.iter_mut().zip(0..).for_each(|(byte, at)| *byte = mix64(key ^ at) as u8);
            }
        }
        builder.finish(1, 2, 3)
    }

    #[test]
    fn a_rate_without_rows_belongs_to_every_range() {
        let mut builder = PushBodyBuilder::new(0);
        builder.section(1, Operation::Gradient, Encoding::F32, 4, Some(0.5), &[]);
        let bytes = builder.finish(1, 2, 3);
        assert_eq!(PushBody::parse(&bytes).expect("valid").rows_in(&(7..=7)).finish(1, 2, 3), bytes);
    }

    #[test]
    fn a_filtered_body_equals_one_built_from_the_rows_of_the_range() {
        let mut versions = BTreeSet::new();
        for seed in 0..2000 {
            let bytes = body(seed, &(0..=u64::MAX));
            let parsed = PushBody::parse(&bytes).expect("valid");
            versions.insert(parsed.version);
            // Cuts exactly at a key of the body.
            let cut = parsed.sections().find_map(|section| section.keys().next()).unwrap_or(1 << 63).max(1);
            for range in [0..=u64::MAX, 0..=cut - 1, cut..=u64::MAX, cut..=cut] {
                let piece = parsed.rows_in(&range).finish(1, 2, 3);
                assert_eq!(piece, body(seed, &range), "seed {seed}, keys {range:?}");
                assert!(PushBody::parse(&piece).is_ok(), "seed {seed}, keys {range:?}");
            }
        }
        assert_eq!(versions, BTreeSet::from([1, 2, 3, 4, 5, 8]));
    }
}
