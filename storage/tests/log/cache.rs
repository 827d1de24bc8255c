//! Which payloads the cache shares, what they count for, and when they leave.

use std::sync::Arc;

use bytes::Bytes;
use evershard_storage::log::{Driver, Entry, GroupLog, Log, LogOptions, PayloadFacts};
use evershard_storage::testing::{SimDisk, flip_cached_bit};

use crate::model::{entry, ok, open_with, options};

const KIB: usize = 1 << 10;
const CACHE_BYTES: u64 = 4 << 20;

fn open(driver: Driver) -> (Log, GroupLog) {
    let sizes = LogOptions { cache_bytes: CACHE_BYTES, segment_bytes: 16 << 20, ..options(&Arc::default()) };
    let (log, _) = open_with(sizes, &SimDisk::new(1), driver).unwrap();
    let group = log.group(1, 10).unwrap();
    (log, group)
}

/// Appends the first `bytes` of a new frame of 256 KiB. Returns whether the log keeps that frame.
fn append_from_frame(group: &GroupLog, index: u64, bytes: usize) -> bool {
    let frame = Bytes::from(vec![index as u8; 256 * KIB]);
    let facts = PayloadFacts { crc: Some(crc32fast::hash(&frame[..bytes])), pinned_bytes: Some(frame.len()) };
    group.append_with_facts(
        vec![(Entry { payload: frame.slice(..bytes), ..entry(index, 1, b"") }, facts)],
        ok(),
    );
    !frame.is_unique()
}

fn is_cached(group: &GroupLog, index: u64) -> bool {
    group.read_cached(index..index + 1, u64::MAX).is_some()
}

#[test]
fn a_large_payload_is_shared_and_counts_for_its_frame() {
    let (log, group) = open(Driver::Inline);
    assert!(!append_from_frame(&group, 0, 15 * KIB));
    assert_eq!(log.stats().cached_bytes >> 10, 15);
    assert!(append_from_frame(&group, 1, 16 * KIB));
    assert_eq!(log.stats().cached_bytes >> 10, 15 + 256);

    flip_cached_bit(&group, 1, 77).unwrap();
    assert!(!is_cached(&group, 1));
    assert_eq!(group.read(1..2, u64::MAX).unwrap(), [entry(1, 1, &[1; 16 * KIB])]);
}

#[test]
fn entries_that_linger_are_copied_and_stay_within_the_limit() {
    let (log, group) = open(Driver::Inline);
    let shared = (0..200).filter(|index| append_from_frame(&group, *index, 32 * KIB));
    assert_eq!(Vec::from_iter(shared), Vec::from_iter(0..12));
    assert!(log.stats().cached_bytes <= CACHE_BYTES);
}

#[test]
fn released_entries_leave_a_busy_cache_once_they_are_durable() {
    let (log, group) = open(Driver::Manual);
    append_from_frame(&group, 0, 256 * KIB);
    while log.pump() {}
    group.release_through(0);
    assert!(is_cached(&group, 0), "the cache is nearly empty");

    (1..8).for_each(|index| _ = append_from_frame(&group, index, 256 * KIB));
    group.release_through(5);
    assert_eq!([0, 1].map(|index| is_cached(&group, index)), [false, true]);
    while log.pump() {}
    group.release_through(5);
    assert_eq!([5, 6].map(|index| is_cached(&group, index)), [false, true]);
    assert_eq!(group.read(5..6, u64::MAX).unwrap(), [entry(5, 1, &[5; 256 * KIB])]);
}
