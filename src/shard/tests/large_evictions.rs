//! Eviction of more rows than a scan can remember, and scans that are skipped.

use std::time::{Duration, Instant};

use evershard_proto::limits::EVICTED_ROWS_MAX;
use evershard_proto::shard_command::{EvictedRow, ShardCommand};
use evershard_proto::v1::Eviction;

use super::harness::{Replica, apply, command, flush};
use super::rules::{TABLE, filter, push, replica, weight};
use crate::eviction::{CutOff, Found, Outlook, look};

const START: CutOff = CutOff { clock_ms: 0, step: 0, expired_below: 0 };

fn push_all(replica: &Replica, ids: std::ops::Range<u64>) {
    for ids in Vec::from_iter(ids).chunks(10_000) {
        push(replica, replica.machine().rows().applied() + 1, ids);
    }
}

fn size(replica: &Replica) -> u64 {
    replica.machine().rows().read().live_rows(TABLE).unwrap()
}

/// Scans and evicts as a leader does, until that many batches have gone.
fn scan(replica: &Replica, known: (CutOff, u64), mut batches: usize) -> Option<Found> {
    let rows = replica.machine().rows();
    let mut evict = |batch: Vec<EvictedRow>| {
        assert!(batch.len() <= EVICTED_ROWS_MAX + 16, "{} rows are held in memory", batch.len());
        for batch in batch.chunks(EVICTED_ROWS_MAX) {
            let entry = ShardCommand::Evict { table: TABLE, clock_ms: 0, step: 0, rows: batch.to_vec() };
            apply(replica.machine(), command(rows.applied() + 1, entry.encode()));
            batches -= 1;
        }
        batches > 0
    };
    let found = look(rows, &rows.schemas()[&TABLE], known, &mut evict).unwrap()?;
    evict(found.rows.clone());
    Some(found)
}

#[test]
fn one_scan_evicts_most_of_a_large_excess_and_no_frequent_row() {
    for is_on_disk in [false, true] {
        let replica = replica(None, Some(Eviction { max_rows: 10_000, ..Default::default() }));
        push_all(&replica, 0..24_000);
        push_all(&replica, 0..10_000);
        if is_on_disk {
            flush(replica.machine());
            replica.machine().rows().let_go(u32::MAX);
        }
        // This leaves no rare rows among the first keys.
        assert_eq!(scan(&replica, (START, 0), 1), None);
        let found = scan(&replica, (START, 0), usize::MAX).unwrap();
        assert!((10_000..12_000).contains(&size(&replica)), "{}", size(&replica));
        assert!(found.scanned < 25_000, "{}", found.scanned);
        assert!(
            (0..10).any(|_| scan(&replica, (START, 0), usize::MAX).is_some() && size(&replica) == 10_000)
        );
        assert!((0..10_000).all(|id| weight(&replica, id) == Some(2.0)));
    }
}

#[test]
fn the_second_scan_evicts_most_of_a_large_excess_of_counted_ids() {
    let replica = replica(filter(3), Some(Eviction { max_rows: 4000, ..Default::default() }));
    push_all(&replica, 0..16_000);
    push_all(&replica, 0..4000);
    let counted = |before| scan(&replica, (START, before), usize::MAX).unwrap().counted_ids;
    let left = counted(counted(0));
    assert!((4000..5500).contains(&left), "{left}");
    push_all(&replica, 0..4000);
    assert_eq!(size(&replica), 4000, "the frequent ids have kept their counts");
}

#[test]
fn expired_rows_go_during_the_scan() {
    let replica = replica(None, Some(Eviction { expire_seconds: 5, ..Default::default() }));
    push_all(&replica, 0..10_000);
    scan(
        &replica,
        (CutOff { clock_ms: replica.machine().clock_ms() + 6000, step: 0, expired_below: 0 }, 0),
        usize::MAX,
    );
    assert_eq!(size(&replica), 0);
}

#[test]
fn a_table_is_scanned_again_only_when_a_row_can_go() {
    let none = Eviction::default();
    // Whether a scan is due just before the rows expire, just after it, and after a write.
    for (rule, expected) in [
        (Eviction { expire_seconds: 100, ..none }, [false, true, false]),
        (Eviction { min_l2: 0.5, ..none }, [false, false, true]),
        (Eviction { max_rows: 10, expire_seconds: 500, ..none }, [false, false, true]),
        (Eviction { steps_to_live: 3, ..none }, [false, false, false]),
    ] {
        let replica = replica(None, Some(rule));
        push_all(&replica, 0..10);
        let (rows, written_ms) = (replica.machine().rows(), replica.machine().clock_ms());
        let (schema, after) = (&rows.schemas()[&TABLE], |seconds: u64| CutOff {
            clock_ms: written_ms + 1000 * seconds,
            ..START
        });
        let outlook =
            Outlook::begin(rows, schema, after(50)).finish(&scan(&replica, (after(50), 0), 1).unwrap());
        let is_due =
            |seconds| outlook.is_due(rows, schema, after(seconds), Instant::now() + Duration::from_secs(1));
        let (before, later) = (is_due(100), is_due(101));
        push_all(&replica, 10..11);
        assert_eq!([before, later, is_due(60)], expected, "{rule:?}");
    }
}
