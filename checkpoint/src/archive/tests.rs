//! Archives: the bytes of version 1, segments in any order, and everything that may be missing.

use std::assert_matches;

use bytes::Bytes;
use evershard_formats::golden::golden;
use evershard_formats::{bytes_or_damaged, frugal, one_bit};
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::target::manifests::remove_manifest;
use crate::testing::directory;

const GROUP: u64 = 7;

/// The entry of an index, as every replica has it: terms of ten entries each.
fn entry(index: u64) -> Entry {
    let payload = Bytes::from(format!("entry {index}").into_bytes());
    Entry { term: 1 + index / 10, leader: 3, time_ms: 1000 * index, kind: 1, payload }
}

fn segment(first: u64, last: u64) -> Segment {
    let before = first.checked_sub(1).map(entry).map_or((0, 0), |entry| (entry.term, entry.leader));
    Segment {
        kind: SegmentKind::Entries,
        group: GROUP,
        first,
        before,
        missing_from: None,
        lag_ms: Some(5),
        until_ms: 1000 * last + 1,
        entries: (first..=last).map(entry).collect(),
    }
}

fn state(index: u64) -> Segment {
    Segment { kind: SegmentKind::State, ..segment(index, index) }
}

fn archive() -> (TempDir, GroupArchive) {
    let (home, target) = directory();
    (home, GroupArchive::new(&target, "c0ffee", GROUP))
}

/// Reads to the end: the indexes, or the error.
async fn read(entries: &mut Entries) -> Result<Vec<u64>, ArchiveError> {
    let mut indexes = Vec::new();
    while let Some(batch) = entries.next().await? {
        for (index, found) in (batch.first..).zip(batch.entries) {
            assert_eq!(found, entry(index));
            indexes.push(index);
        }
    }
    Ok(indexes)
}

#[test]
fn version_1_stays_as_it_is() {
    let sample = Segment { missing_from: Some(3), ..segment(9, 11) };
    let bytes = golden(env!("CARGO_MANIFEST_DIR"), "archive-segment-1.bin", &sample.encode());
    assert_eq!(Segment::decode(&bytes.into()), Ok(sample));
    let newer = {
        let mut bytes = segment(1, 1).encode().to_vec();
        bytes[8] = 2;
        Bytes::from(bytes)
    };
    assert_eq!(Segment::decode(&newer), Err(SegmentFault::Version { found: 2 }));
}

#[tokio::test]
async fn segments_may_overlap_come_twice_and_in_any_order() {
    let (_home, archive) = archive();
    for (first, last) in [(31, 40), (5, 12), (13, 13), (10, 25), (5, 12), (26, 30), (14, 20)] {
        archive.put(&segment(first, last)).await.expect("put");
    }
    archive.put(&state(20)).await.expect("put");
    for cut in 4..40 {
        let mut entries = archive.entries(cut, entry(cut).term);
        assert_eq!(read(&mut entries).await.expect("all"), (cut + 1..=40).collect::<Vec<_>>());
        assert_eq!(entries.until_ms().await.expect("known"), 40_001);
        // What comes later is given out by the same reader.
        if cut == 39 {
            archive.put(&segment(38, 44)).await.expect("put");
            assert_eq!(read(&mut entries).await.expect("more"), [41, 42, 43, 44]);
            archive.put_reach(45, 99_000).await.expect("put");
            assert_eq!(entries.until_ms().await.expect("known"), 99_000);
            assert_eq!(archive.reach(44).await.expect("of another entry"), 0);
        }
    }
    let listed = archive.list(13, None).await.expect("listed");
    let states: Vec<_> = listed.iter().filter(|found| found.kind == SegmentKind::State).collect();
    assert_eq!(archive.read(states[0]).await.expect("a state"), state(20));
    let behind: Vec<u64> =
        archive.list(0, Some(26)).await.expect("listed").iter().map(|found| found.first).collect();
    assert_eq!(behind, [26, 31, 38]);
}

#[tokio::test]
async fn a_reader_that_begins_at_the_end_reaches_the_reported_time() {
    let (_home, archive) = archive();
    for segment in [segment(5, 13), segment(14, 26), Segment { until_ms: 99_000, ..state(26) }] {
        archive.put(&Segment { lag_ms: Some(0), ..segment }).await.expect("put");
    }
    assert_eq!(archive.end_after(13).await.expect("known"), (26, 26_001));
    for mut entries in [archive.entries(26, entry(26).term), archive.entries_after(26)] {
        assert!(entries.next().await.expect("read").is_none());
        assert_eq!(entries.until_ms().await.expect("known"), 26_001);
    }
    for (why, index, term) in [("entries follow", 25, entry(25).term), ("another history", 26, 9)] {
        assert_eq!(archive.entries(index, term).until_ms().await.expect("read"), 0, "{why}");
    }
}

#[tokio::test]
async fn what_is_missing_is_named() {
    let (_home, archive) = archive();
    assert_eq!(read(&mut archive.entries(4, 1)).await.expect("nothing yet"), Vec::<u64>::new());
    archive.put(&segment(5, 12)).await.expect("put");
    archive.put(&segment(15, 20)).await.expect("put");
    let error = read(&mut archive.entries(4, 1)).await.expect_err("a hole");
    assert_matches!(error, ArchiveError::Missing { group: GROUP, first: 13, last: 14 });
    archive.put(&segment(13, 14)).await.expect("put");
    archive.put(&Segment { missing_from: Some(21), ..segment(30, 31) }).await.expect("put");
    let error = read(&mut archive.entries(4, 1)).await.expect_err("a gap");
    assert_matches!(error, ArchiveError::Gap { first: 21, last: 29, .. });
    assert_eq!(read(&mut archive.entries(29, 3)).await.expect("behind it"), [30, 31]);
}

#[tokio::test]
async fn another_history_is_noticed() {
    let (_home, archive) = archive();
    archive.put(&segment(5, 12)).await.expect("put");
    let mut other = segment(13, 14);
    other.before = (9, 8);
    archive.put(&other).await.expect("put");
    let error = read(&mut archive.entries(4, 1)).await.expect_err("spliced");
    assert_matches!(error, ArchiveError::History { index: 12, .. });
    let error = read(&mut archive.entries(6, 5)).await.expect_err("of another term");
    assert_matches!(error, ArchiveError::History { index: 6, .. });
}

#[tokio::test]
async fn a_damaged_segment_is_named() {
    let (home, archive) = archive();
    archive.put(&segment(5, 12)).await.expect("put");
    let folder = home.path().join("archive/c0ffee/7");
    let path =
        std::fs::read_dir(&folder).expect("a folder").next().expect("a file").expect("an entry").path();
    let good = std::fs::read(&path).expect("read");
    let mut bad = good.clone();
    bad[100] ^= 1;
    std::fs::write(&path, &bad).expect("written");
    let error = read(&mut archive.entries(4, 1)).await.expect_err("damaged");
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    assert_matches!(error, ArchiveError::Segment { fault: SegmentFault::Checksum, .. });
    assert!(error.to_string().contains(&name), "{error}");
    std::fs::write(&path, segment(5, 11).encode()).expect("written");
    let error = read(&mut archive.entries(4, 1)).await.expect_err("another one");
    assert_matches!(error, ArchiveError::Segment { fault: SegmentFault::Misnamed, .. });
}

/// A symbolic link to itself can be neither opened nor synced.
#[tokio::test]
async fn what_cannot_be_made_durable_is_an_error() {
    let (home, archive) = archive();
    archive.settle().await.expect("there is nothing yet");
    archive.put(&segment(5, 12)).await.expect("put");
    archive.settle().await.expect("synced");
    let folder = home.path().join("archive");
    std::fs::rename(&folder, home.path().join("away")).expect("renamed");
    std::os::unix::fs::symlink("archive", &folder).expect("linked");
    let error = archive.settle().await.expect_err("it cannot be synced");
    assert!(error.is_of_the_store() && error.to_string().contains("archive/c0ffee/7"), "{error}");
}

#[tokio::test]
async fn halves_keep_their_whole_log_while_a_checkpoint_has_their_parent() {
    const HALF: u64 = u64::MAX / 2;
    const QUARTER: u64 = HALF + 1 + HALF / 2;
    let (home, target) = directory();
    // Group 2 is split into 3 and 4. Every cut is at 10.
    let before = [(1, 0, HALF), (2, HALF + 1, u64::MAX)];
    let after = [(1, 0, HALF), (3, HALF + 1, QUARTER), (4, QUARTER + 1, u64::MAX)];
    let mut cluster = String::new();
    for (name, shards) in [("before", &before[..]), ("after", &after[..])] {
        let mut content = crate::testing::content_of(&target, name, 1, Vec::new()).await.expect("put");
        let shard = |(shard, &(group, first_key, last_key))| crate::manifest::ShardEntry {
            shard,
            group,
            first_key,
            last_key,
            ..content.shards[0].clone()
        };
        content.shards = (0..).zip(shards).map(shard).collect();
        target.finish(&content).await.expect("a checkpoint");
        cluster = content.cluster;
    }
    for group in 1..=4 {
        for (first, last) in [(1, 10), (11, 20)] {
            let segment = Segment { group, ..segment(first, last) };
            GroupArchive::new(&target, &cluster, group).put(&segment).await.expect("put");
        }
    }
    let segments_left = async || {
        trim(&target, None, false).await.expect("trimmed");
        let mut counts = Vec::new();
        for group in 1..=4 {
            counts
                .push(GroupArchive::new(&target, &cluster, group).list(0, None).await.expect("listed").len());
        }
        counts
    };
    assert_eq!(segments_left().await, [1, 1, 2, 2]);
    std::fs::remove_file(home.path().join("manifests/before.json")).expect("removed");
    assert_eq!(segments_left().await, [1, 0, 1, 1]);
}

#[tokio::test]
async fn the_halves_of_a_split_that_was_still_running_keep_their_log() {
    // Group 2 was split into 5 and 6, while 1 was being split into 3 and 4.
    let recorded = crate::manifest::History { horizon: 3, ..Default::default() };
    for (history, trimmed) in [(Some(recorded), 1), (None, 0)] {
        let (_home, target) = directory();
        let mut content = crate::testing::content_of(&target, "between", 1, Vec::new()).await.expect("put");
        let shard = |(shard, (group, first_key, last_key))| crate::manifest::ShardEntry {
            shard,
            group,
            first_key,
            last_key,
            ..content.shards[0].clone()
        };
        content.shards = (0..).zip([(1, 0, 9), (5, 10, 19), (6, 20, u64::MAX)]).map(shard).collect();
        (content.history, content.cluster_version) = (history, 9);
        target.finish(&content).await.expect("a checkpoint");
        for group in 2..=4 {
            GroupArchive::new(&target, &content.cluster, group)
                .put(&Segment { group, ..segment(1, 20) })
                .await
                .expect("put");
        }
        assert_eq!(trim(&target, None, true).await.expect("trimmed").segments, trimmed);
    }
}

#[tokio::test]
async fn entries_that_are_dated_after_their_upload_tell_no_time() {
    let (_home, target) = directory();
    let (archive, mut segment) = (GroupArchive::new(&target, "c", GROUP), segment(1, 5));
    (segment.until_ms, segment.entries[4].time_ms) = (1000, 86_400_000);
    archive.put(&segment).await.expect("put");
    let mut entries = archive.entries_after(0);
    entries.next().await.expect("read");
    assert_matches!(entries.expect_proposed_by(4, 900), Err(ArchiveError::Postdated { .. }));
}

#[tokio::test]
async fn segments_that_disagree_are_not_replayed() {
    let (_home, target) = directory();
    let (archive, mut other) = (GroupArchive::new(&target, "c", GROUP), segment(1, 5));
    other.entries[3].time_ms += 1;
    for segment in [segment(1, 9), other] {
        archive.put(&segment).await.expect("put");
    }
    assert_matches!(archive.entries_after(0).next().await, Err(ArchiveError::History { index: 3, .. }));
}

#[tokio::test]
async fn what_no_checkpoint_needs_is_trimmed() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let (home, target) = directory();
    let mut content = crate::testing::content_of(&target, "one", 5 * DAY_MS, Vec::new()).await.expect("put");
    // Of group 7, cut at 10.
    content.shards[0].group = GROUP;
    let cluster = content.cluster.clone();
    target.finish(&content).await.expect("a checkpoint");
    let group = |group| GroupArchive::new(&target, &cluster, group);
    let put = async |number: u64, segment: Segment| {
        group(number).put(&Segment { group: number, ..segment }).await.expect("put");
    };
    for number in [GROUP - 1, GROUP, GROUP + 1] {
        for (first, last) in [(1, 5), (6, 10), (7, 12), (13, 20)] {
            put(number, segment(first, last)).await;
        }
    }
    for (index, day) in [(3, 1), (6, 4), (9, 5), (12, 6)] {
        put(0, Segment { until_ms: day * DAY_MS, ..state(index) }).await;
        put(0, segment(index + 1, index + 3)).await;
    }
    let elsewhere = GroupArchive::new(&target, "another", 1);
    elsewhere.put(&Segment { group: 1, ..segment(1, 5) }).await.expect("put");
    let left = async |archive: GroupArchive| -> Vec<(u64, u64)> {
        let found = archive.list(0, None).await.expect("listed");
        found.iter().map(|found| (found.first, found.last)).collect()
    };
    // What a leader left that was killed while it put a segment.
    let staged = home.path().join(format!("archive/{cluster}/{GROUP}/reach#1"));
    let file = std::fs::File::create(&staged).expect("created");
    file.set_modified(std::time::SystemTime::now() - 2 * super::trim::STAGED_FOR_MAX).expect("changed");
    let planned = trim(&target, None, true).await.expect("planned");
    assert!(staged.exists());
    assert_eq!(left(group(GROUP)).await.len(), 4, "a dry run");
    assert_eq!(trim(&target, None, false).await.expect("trimmed"), planned);
    assert_eq!(planned.segments, 4 + 2 + 2);
    assert!(!staged.exists());
    assert_eq!(left(group(GROUP - 1)).await, [], "older than all checkpoints");
    assert_eq!(left(group(GROUP)).await, [(7, 12), (13, 20)]);
    assert_eq!(left(group(GROUP + 1)).await.len(), 4, "its first checkpoint is still to come");
    assert_eq!(left(group(0)).await[..2], [(6, 6), (7, 9)], "from the state of a day before");
    assert_eq!(left(elsewhere).await.len(), 1);
    assert_eq!(trim(&target, None, false).await.expect("trimmed").segments, 0);
    // A manifest that cannot be read may need anything.
    std::fs::write(home.path().join("manifests/two.json"), "{").expect("written");
    trim(&target, None, false).await.expect_err("not known");
}

/// It was made on day 9 and is of day 5: the clocks of that time are what it is taken further with.
#[tokio::test]
async fn a_replayed_checkpoint_needs_what_was_archived_since_its_point() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let (_home, target) = directory();
    let mut content = crate::testing::content_of(&target, "one", 9 * DAY_MS, Vec::new()).await.expect("put");
    let meta = GroupArchive::new(&target, &content.cluster, 0);
    for (index, day) in [(3, 1), (6, 4), (9, 7)] {
        meta.put(&Segment { group: 0, until_ms: day * DAY_MS, ..state(index) }).await.expect("put");
    }
    // A time that cannot be read may be any.
    let times =
        [("one", "day 5".to_owned(), vec![3_u64, 6, 9]), ("two", (5 * DAY_MS).to_string(), vec![6, 9])];
    for (name, since, left) in times {
        content.name = name.parse().expect("a name");
        content.metadata.insert(REPLAYED_SINCE.to_owned(), since);
        target.finish(&content).await.expect("a checkpoint");
        trim(&target, None, false).await.expect("trimmed");
        let found = meta.list(0, None).await.expect("listed");
        assert_eq!(found.iter().map(|found| found.first).collect::<Vec<u64>>(), left);
        remove_manifest(&target, &content.name).await.expect("removed");
    }
}

proptest! {
    #[test]
    fn fuzz_archive_segment(bytes in bytes_or_damaged(prop_oneof![
        Just(segment(9, 14).encode().to_vec()),
        Just(state(3).encode().to_vec()),
    ])) {
        let bytes = Bytes::from(bytes);
        if let Ok(segment) = frugal(bytes.len(), || Segment::decode(&bytes)) {
            prop_assert_eq!(segment.encode(), bytes.clone());
        }
        // The same under a right checksum: who wrote it was wrong, and not the disk.
        let mut sealed = bytes.to_vec();
        if let Some(end) = sealed.len().checked_sub(4) {
            let crc = crc32fast::hash(&sealed[..end]);
            sealed[end..].copy_from_slice(&crc.to_le_bytes());
        }
        let sealed = Bytes::from(sealed);
        if let Ok(segment) = frugal(sealed.len(), || Segment::decode(&sealed)) {
            prop_assert_eq!(segment.encode(), sealed);
        }
    }

    #[test]
    fn fuzz_archive_segment_one_bit((_, flipped) in one_bit(Just(segment(9, 14).encode().to_vec()))) {
        prop_assert!(Segment::decode(&flipped.into()).is_err());
    }
}

#[tokio::test]
async fn entries_of_a_term_without_a_lag_are_dated_by_what_follows() {
    let (_home, archive) = archive();
    let unknown = |first, last| Segment { lag_ms: None, until_ms: 0, ..segment(first, last) };
    let later = Segment { lag_ms: Some(7000), until_ms: 0, ..segment(20, 20) };
    for segment in [segment(1, 4), unknown(5, 9), unknown(10, 19), later] {
        archive.put(&segment).await.expect("put");
    }
    let mut entries = archive.entries(0, 1);
    read(&mut entries).await.expect("whole");
    assert!(entries.expect_proposed_by(9, 9005).is_ok(), "its term's lag is known");
    let refused = entries.expect_proposed_by(19, 25_999).expect_err("it may lag by 7 s");
    assert_matches!(refused, ArchiveError::Undated { first: 10, .. });
    assert!(entries.expect_proposed_by(19, 26_000).is_ok());
}
