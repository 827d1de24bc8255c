//! Whether a shard's part has all rows or what changed since the cut before, and which earlier links it merges.
//!
//! The new link is never merged in its own checkpoint, so whoever follows the checkpoints reads only that.

use std::ops::Range;

use evershard_checkpoint::manifest::{Link, RunEntry, ShardEntry};

/// Links of a chain, its base among them: as many cuts are merged by whoever reads it. Merging keeps a chain below this.
pub const LINKS_MAX: usize = 32;
/// A chain gets another base when its deltas have this part of its base's bytes: whoever restores reads them all.
const DELTAS_PART: u64 = 2;
/// Deltas below this part of the base are small: reading them is much cheaper than reading the table.
const SMALL_PART: u64 = 8;
/// Once a group has this many deltas, at least half of them are merged.
const DELTAS_MAX: usize = 16;

fn bytes(links: &[Link]) -> u64 {
    links.iter().flat_map(|link| &link.runs).map(|run: &RunEntry| run.bytes).sum()
}

/// Whether the links from `from` on have at most this part of the base's bytes.
fn is_within(links: &[Link], from: usize, part: u64) -> bool {
    bytes(&links[from..]).saturating_mul(part) <= bytes(&links[..1])
}

/// The cut that a shard's part can build upon: that of `before`, if its chain may grow, and if the replica that writes has
/// `remembered` what was removed since then (the lowest cut of which that is so; `None` when there is none).
#[must_use]
pub fn builds_upon(before: Option<&ShardEntry>, remembered: Option<u64>) -> Option<u64> {
    let before = before.filter(|before| (1..LINKS_MAX).contains(&before.links.len()))?;
    let links = &before.links;
    // Where much changes, a base from the shard costs less than a delta and a merge.
    let may_grow = is_within(links, 1, DELTAS_PART) || is_within(links, links.len() - 1, SMALL_PART);
    (may_grow && remembered.is_some_and(|known| known <= before.cut)).then_some(before.cut)
}

/// The links that a part which builds upon this chain merges into one.
#[must_use]
pub fn to_merge(links: &[Link]) -> Option<Range<usize>> {
    let (last, count) = (links.last()?, links.len());
    if count >= LINKS_MAX - 2 {
        return Some(0..count);
    }
    if !is_within(links, 1, DELTAS_PART) {
        // The newest stay, for a follower that is a few checkpoints behind.
        return (2..=count).find(|from| is_within(links, *from, SMALL_PART)).map(|end| 0..end);
    }
    let first = count - links[1..].iter().rev().take_while(|link| link.group == last.group).count();
    if count - first < DELTAS_MAX {
        return None;
    }
    // Tiers: an older link joins only if that at least doubles it, which bounds how often a row is written again.
    let mut start = count - DELTAS_MAX / 2;
    while start > first && bytes(&links[start - 1..start]) <= bytes(&links[start..]) {
        start -= 1;
    }
    Some(start..count)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use evershard_checkpoint::hash::FileHash;
    use evershard_checkpoint::manifest::{LinkKind, StateEntry};

    use super::*;

    fn entry(bytes: &[u64]) -> ShardEntry {
        let hash = FileHash::of(b"x");
        let run = |bytes| RunEntry { hash, table: 1, rows: 1, first_key: 0, last_key: 0, bytes, crc32: 0 };
        let link = |(number, bytes): (usize, &u64)| Link {
            kind: if number == 0 { LinkKind::Base } else { LinkKind::Delta },
            cut: 10 * (number as u64 + 1),
            runs: vec![run(*bytes)],
            floors: BTreeMap::new(),
            group: None,
        };
        let links: Vec<Link> = bytes.iter().enumerate().map(link).collect();
        let cut = links.last().map_or(0, |link| link.cut);
        let state = StateEntry { hash, bytes: 1, crc32: 0 };
        ShardEntry {
            shard: 1,
            ancestry: Vec::new(),
            group: 7,
            cut,
            term: 1,
            first_key: 0,
            last_key: u64::MAX,
            links,
            state,
        }
    }

    #[test]
    fn a_chain_grows_while_it_is_short_small_and_remembered() {
        let two = entry(&[100, 40]);
        assert_eq!(builds_upon(Some(&two), Some(20)), Some(20));
        assert_eq!(builds_upon(Some(&two), Some(5)), Some(20));
        assert_eq!(builds_upon(None, Some(5)), None);
        assert_eq!(builds_upon(Some(&two), Some(21)), None, "what was removed is forgotten");
        assert_eq!(builds_upon(Some(&two), None), None);
        assert_eq!(builds_upon(Some(&entry(&[100, 40, 13])), Some(20)), None, "half of the base");
        assert_eq!(builds_upon(Some(&entry(&[100, 40, 12])), Some(20)), Some(30), "the last one is small");
        assert_eq!(builds_upon(Some(&entry(&[1; LINKS_MAX])), Some(1)), None);
    }

    #[test]
    fn small_deltas_never_need_a_base_from_the_shard() {
        const TABLE: u64 = 2000;
        let (mut sizes, mut written) = (vec![TABLE], 0);
        for number in 1..=3000 {
            let before = entry(&sizes);
            assert!(builds_upon(Some(&before), Some(0)).is_some(), "{sizes:?}");
            if let Some(range) = to_merge(&before.links) {
                let merged = sizes[range.clone()].iter().sum::<u64>().min(TABLE);
                sizes.splice(range, [merged]);
                written += merged;
            }
            sizes.push(1);
            written += 1;
            assert!(number > 200 || written < TABLE / 2, "{written} after {number}");
            assert!(
                sizes.len() <= DELTAS_MAX + 2 && sizes[1..].iter().sum::<u64>() <= TABLE / 2 + 1,
                "{sizes:?}"
            );
        }
    }

    #[test]
    fn deltas_of_different_groups_are_merged_only_with_the_base() {
        let mut links = entry(&[[1000].as_slice(), &[1; 20]].concat()).links;
        links[..5].iter_mut().for_each(|link| link.group = Some(3));
        assert_eq!((to_merge(&links), to_merge(&links[..20])), (Some(5..21), None));
    }
}
