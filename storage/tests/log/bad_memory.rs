//! Bits flip in memory, where the log keeps its recent entries: who reads gets what was appended, or an error.

use std::assert_matches;

use crate::model::{entry, ok, open};
use evershard_storage::log::{Driver, LogError};
use evershard_storage::testing::{SimDisk, flip_cached_bit};

#[test]
fn whatever_bit_flips_the_entry_is_read_as_it_was_appended() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk, Driver::Inline).unwrap();
    let group = log.group(1, 10).unwrap();
    let payload = [0xa5; 20];
    for bit in 0..payload.len() * 8 {
        let index = bit as u64;
        let right = entry(index, 1, &payload);
        group.append(vec![right.clone()], ok());
        assert_eq!(group.read_cached(index..index + 1, u64::MAX).unwrap(), std::slice::from_ref(&right));
        // What a reader would get who believes what memory has.
        let wrong = flip_cached_bit(&group, index, bit).unwrap();
        assert!(wrong.id() == right.id() && wrong != right);
        assert!(group.read_cached(index..index + 1, u64::MAX).is_none());
        assert_eq!(group.read(index..index + 1, u64::MAX).unwrap(), [right]);
        let stats = log.stats();
        assert_eq!((stats.damaged_in_memory, stats.cached_bytes), (index + 1, 0));
    }
    assert!(log.damaged().is_empty());
}

#[test]
fn of_many_entries_those_behind_the_damage_stay_in_memory() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk, Driver::Inline).unwrap();
    let group = log.group(1, 10).unwrap();
    let entries: Vec<_> = (0..8).map(|index| entry(index, 1, &[index as u8; 50])).collect();
    group.append(entries.clone(), ok());
    for index in [1, 4] {
        assert_ne!(flip_cached_bit(&group, index, 9).unwrap(), entries[index as usize]);
    }
    assert_eq!(group.read_cached(5..8, u64::MAX).unwrap(), entries[5..]);
    assert_eq!(log.stats().damaged_in_memory, 0, "nobody has looked at them");
    assert_eq!(group.read(0..8, u64::MAX).unwrap(), entries);
    assert_eq!(log.stats().damaged_in_memory, 2);
    assert!(group.read_cached(4..8, u64::MAX).is_none());
    assert_eq!(group.read_cached(5..8, u64::MAX).unwrap(), entries[5..]);
}

/// The disk will be given the same bytes: there is nothing to read the entry from.
#[test]
fn damage_to_what_is_not_durable_yet_quarantines_the_group() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk, Driver::Manual).unwrap();
    let groups = [log.group(1, 10).unwrap(), log.group(2, 20).unwrap()];
    groups.iter().for_each(|group| group.append(vec![entry(0, 1, b"durable")], ok()));
    while log.pump() {}
    groups.iter().for_each(|group| group.append(vec![entry(1, 1, b"waits")], ok()));
    flip_cached_bit(&groups[0], 1, 3).unwrap();
    assert_eq!(groups[0].read(0..1, u64::MAX).unwrap(), [entry(0, 1, b"durable")]);
    let error = groups[0].read(0..2, u64::MAX).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("entry 1 was corrupted in memory"), "{error}");
    assert_matches!(log.group(1, 10), Err(LogError::Quarantined { .. }));
    assert_eq!(log.damaged().len(), 1);
    assert_eq!(groups[1].read(0..2, u64::MAX).unwrap().len(), 2);
    while log.pump() {}
    drop((log, groups));
    disk.kill_process();
    let (_, recovery) = open(&disk, Driver::Inline).unwrap();
    assert_eq!((recovery.quarantined.len(), recovery.groups.len()), (1, 1));
}
