//! openraft's own contract suite, over our log store and applier, on real files.

use std::sync::Arc;

use bytes::Bytes;
use evershard_storage::disk::RealDisk;
use evershard_storage::log::{Driver, Log, LogOptions};
use evershard_storage::testing::flip_cached_bit;
use futures_util::{StreamExt, TryStreamExt};
use openraft::StorageError;
use openraft::entry::RaftEntry as _;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};

use crate::applier::{Applier, ApplierState};
use crate::executor::ApplyThreads;
use crate::log_store::LogStore;
use crate::options::RaftLimits;
use crate::snapshot::builder::LinkSource;
use crate::transport::codec::payload_bytes;
use crate::type_config::{Command, LeaderId, LogId, Payload, RaftEntry, Tokio, TypeConfig};

#[path = "../tests/support/adder.rs"]
#[allow(dead_code, missing_docs, unreachable_pub)]
mod adder;

struct Builder;

struct Guard {
    log: Log,
    machine: Arc<adder::Adder>,
    _folder: tempfile::TempDir,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.log.close().expect("closes");
    }
}

impl StoreBuilder<TypeConfig<Tokio>, LogStore<Tokio>, Applier<Tokio>, Guard> for Builder {
    async fn build(
        &self,
    ) -> Result<(Guard, LogStore<Tokio>, Applier<Tokio>), StorageError<TypeConfig<Tokio>>> {
        let folder = tempfile::tempdir().expect("tempdir");
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::new(folder.path().join("log")) };
        let (log, _) = Log::open(options, Arc::new(RealDisk), Driver::Threaded).expect("log");
        let limits = RaftLimits::default();
        let executor = ApplyThreads::start(1).expect("threads");
        let machine = adder::Adder::open(&folder.path().join("state"), true, None);
        let group = log.group(1, 1).expect("group");
        let store = LogStore::new(group, Arc::clone(&executor) as _, Arc::downgrade(&machine) as _, &limits);
        let links = LinkSource {
            state_machine: Arc::clone(&machine) as _,
            executor: Arc::clone(&executor) as _,
            lane: 1,
            outgoing: folder.path().join("outgoing"),
            log: log.group(1, 1).expect("group"),
            hold_bytes: limits.snapshot_hold_log_bytes,
            shelf: Arc::default(),
        };
        let applier = Applier::open(store.clone(), links, limits, Arc::new(ApplierState::default()))
            .await
            .expect("opens");
        Ok((Guard { log, machine, _folder: folder }, store, applier))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_openrafts_suite() {
    Suite::test_all(Builder).await.expect("the whole suite");
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: term }, index)
}

/// The record of the committed position goes out with whatever is written next, so a torn batch may keep it and lose the
/// entries it speaks of, or the truncation before them. openraft would apply what lies at these indexes, or find too
/// little and not start at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_committed_position_counts_only_with_the_entry_it_names() {
    let (guard, mut store, _applier) = Builder.build().await.expect("builds");
    store.blocking_append((1..=5).map(|index| RaftEntry::new_blank(id(1, index)))).await.expect("appended");
    for (committed, counts) in
        [(id(1, 3), true), (id(1, 5), true), (id(1, 6), false), (id(2, 5), false), (id(2, 3), false)]
    {
        store.save_committed(Some(committed)).await.expect("saved");
        let read = store.read_committed().await.expect("readable");
        assert_eq!(read, counts.then_some(committed), "{committed}");
    }
    store.purge(id(1, 4)).await.expect("purged");
    for (committed, counts) in [(id(1, 4), true), (id(2, 4), false), (id(1, 2), false)] {
        store.save_committed(Some(committed)).await.expect("saved");
        let read = store.read_committed().await.expect("readable");
        assert_eq!(read, counts.then_some(committed), "{committed} of a purged log");
    }
    drop(guard);
}

/// openraft holds all of `entries_stream` at once. For a replica that is far behind, the payloads would not fit in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_range_is_applied_without_holding_its_payloads() {
    let (guard, mut store, mut applier) = Builder.build().await.expect("builds");
    let entry = |index: u64| {
        let mut payload = vec![0; 300 << 10];
        payload[..8].copy_from_slice(&index.to_le_bytes());
        RaftEntry { log_id: id(1, index), payload: Payload::Normal(Command::new(1, payload.into(), None)) }
    };
    let entries =
        (1..=20).map(|index| if index == 9 { RaftEntry::new_blank(id(1, 9)) } else { entry(index) });
    store.blocking_append(entries).await.expect("appended");

    let listed: Vec<RaftEntry> = store.entries_stream(1..21).await.try_collect().await.expect("readable");
    assert_eq!(listed.iter().map(|entry| payload_bytes(&entry.payload)).sum::<usize>(), 0);
    let listed = futures_util::stream::iter(listed).map(|entry| Ok((entry, None)));
    applier.apply(listed).await.expect("applied");
    let state = guard.machine.state();
    assert_eq!((state.count, state.sum), (19, (1..=20).sum::<u64>() - 9));

    let overwritten = RaftEntry { log_id: id(2, 20), payload: Payload::Normal(Command::UNREAD) };
    let refused = applier.apply(futures_util::stream::iter([Ok((overwritten, None))])).await;
    assert!(refused.is_err() && guard.machine.state() == state, "another entry was applied in its place");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_leaves_the_cache_once_it_is_applied_and_every_follower_is_past_it() {
    let (guard, mut store, mut applier) = Builder.build().await.expect("builds");
    let entry = |index: u64| {
        let command = Command::new(1, vec![0; 1 << 20].into(), None);
        RaftEntry { log_id: id(1, index), payload: Payload::Normal(command) }
    };
    store.blocking_append((1..=6).map(entry)).await.expect("appended");
    let log = guard.log.group(1, 1).expect("it is there");
    let first_cached = || (1..=6).find(|index| log.read_cached(*index..7, 1).is_some());
    let applied = |index| futures_util::stream::iter([Ok((entry(index), None))]);

    let mut follower = store.clone();
    follower.limited_get_log_entries(1, 2).await.expect("readable");
    applier.apply(applied(1)).await.expect("applied");
    assert_eq!(first_cached(), Some(1));

    follower.limited_get_log_entries(5, 6).await.expect("readable");
    applier.apply(applied(2)).await.expect("applied");
    assert_eq!(first_cached(), Some(3));

    follower.limited_get_log_entries(1, 2).await.expect("readable from the disk");
    drop(follower);
    applier.apply(applied(3)).await.expect("applied");
    assert_eq!(first_cached(), Some(4));
}

/// Followers and the applier have recent entries from memory, and a bit may flip there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_memory_damaged_is_sent_and_applied_as_it_was_appended() {
    let (guard, mut store, _applier) = Builder.build().await.expect("builds");
    let entry = |index: u64| {
        let command = Command::new(index, Bytes::from(vec![index as u8; 100]), None);
        RaftEntry { log_id: id(1, index), payload: Payload::Normal(command) }
    };
    let appended: Vec<RaftEntry> = (1..=5).map(entry).collect();
    store.blocking_append(appended.clone()).await.expect("appended");
    let log = guard.log.group(1, 1).expect("it is there");
    // What memory has now, and they would get if nobody compared.
    let damaged = |index: u64| flip_cached_bit(&log, index, 77).expect("it is in memory").payload;

    assert_ne!(damaged(2), vec![2_u8; 100]);
    let sent = store.limited_get_log_entries(1, 6).await.expect("readable");
    assert_eq!(sent, appended);

    assert_ne!(damaged(5), vec![5_u8; 100]);
    let applied = store.read_to_apply(1, 6).await.expect("readable");
    assert_eq!(applied, appended);
    assert_eq!(guard.log.stats().damaged_in_memory, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_cached_entry_fails_its_frame_checksum_and_the_retry_is_intact() {
    use crate::transport::codec::append_body;
    use crate::type_config::{Tokio, Vote};

    let (guard, mut store, _applier) = Builder.build().await.expect("builds");
    let entry = |index: u64| {
        let command = Command::new(index, Bytes::from(vec![index as u8; 100]), None);
        RaftEntry { log_id: id(1, index), payload: Payload::Normal(command) }
    };
    store.blocking_append((1..=4).map(entry).collect::<Vec<_>>()).await.expect("appended");
    flip_cached_bit(&guard.log.group(1, 1).expect("exists"), 4, 77).expect("cached");
    let mut accepted = Vec::new();
    for (start, end, is_intact) in [(1, 2, true), (2, 4, true), (4, 5, false), (4, 5, true)] {
        let entries = store.limited_get_log_entries(start, end).await.expect("readable");
        let request = openraft::raft::AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            entries,
            leader_commit: None,
        };
        let body = append_body::<Tokio>(&request);
        assert_eq!(body.crc() == crc32fast::hash(&body.into_bytes()), is_intact, "entries {start}..{end}");
        if is_intact {
            accepted.extend(request.entries);
        }
    }
    assert_eq!(accepted, (1..=4).map(entry).collect::<Vec<_>>());
}
