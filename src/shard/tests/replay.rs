//! A shard of a checkpoint that is replayed with the archived log is the shard itself, to the bit; and it stops where it is told to.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_checkpoint::archive::{Entry, GroupArchive, Segment, SegmentKind};
use evershard_checkpoint::manifest::{Content, ShardEntry, TableEntry};
use evershard_checkpoint::target::Target;
use evershard_checkpoint::verify::verify;
use evershard_model::KeyRange;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{PreparedEntry, PreparedPart};
use evershard_raft::state_machine::{CommittedEntry, EntryContent, LogPosition};
use evershard_storage::rocks::{RocksOptions, RocksShared};
use proptest::prelude::*;
use prost::Message;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::harness::{Replica, apply, cases, command, fingerprint, flush, pull};
use super::script::{definition, log, one, schema};
use crate::checkpoint::replay::{Reached, ReplayError, Revived, Stop, replay, revive};
use crate::checkpoint::{Part, write_part};
use crate::memory::MemoryBudget;
use crate::{ShardMachine, ShardOptions, cut};

const GROUP: u64 = 1;
/// Behind the wall's.
const LAG_MS: u64 = 10_000;

/// A target, an archive in it, and a checkpoint of one shard.
struct Place {
    home: TempDir,
    runtime: Runtime,
    target: Target,
    rocks: RocksShared,
}

impl Place {
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let target =
            Target::create(&format!("file://{}", home.path().join("ckpt").display())).expect("a target");
        let rocks = RocksShared::new(RocksOptions::default()).expect("an environment");
        Place { home, runtime: runtime.expect("a runtime"), target, rocks }
    }

    fn archive(&self) -> GroupArchive {
        GroupArchive::new(&self.target, "test", GROUP)
    }

    /// Puts entries that follow each other, so many a segment.
    fn put(&self, entries: &[CommittedEntry], before: LogPosition, at_once: usize) {
        let mut before = before;
        for some in entries.chunks(at_once.max(1)) {
            let segment = Segment {
                kind: SegmentKind::Entries,
                group: GROUP,
                first: some[0].position.index,
                before: (before.term, before.leader),
                missing_from: None,
                lag_ms: Some(LAG_MS),
                until_ms: 0,
                entries: some.iter().map(archived).collect(),
            };
            self.runtime.block_on(self.archive().put(&segment)).expect("put");
            before = some[some.len() - 1].position;
        }
    }

    fn cut(&self, machine: &ShardMachine, above: Option<u64>) -> Part {
        let (ticket, begun) = cut::cut_here(machine, 9, above).expect("cut");
        self.runtime
            .block_on(write_part(ticket, begun, &Default::default(), &self.target, |_| ()))
            .expect("written")
    }

    /// A checkpoint of these parts, which is what its files add up to.
    fn content(&self, parts: &[&Part]) -> Content {
        let last = parts[parts.len() - 1];
        let shard = ShardEntry {
            shard: 3,
            ancestry: Vec::new(),
            group: GROUP,
            cut: last.link.cut,
            term: last.term,
            first_key: 0,
            last_key: u64::MAX,
            links: parts.iter().map(|part| part.link.clone()).collect(),
            state: last.state,
        };
        let table = |table: &crate::CutTable| TableEntry {
            name: definition(table.table).name,
            number: table.table,
            definition: definition(table.table).encode_to_vec(),
            definition_version: 0,
            rows: table.rows,
            digest: table.digest.to_string(),
        };
        let mut content = Content {
            name: "day-1".parse().expect("a name"),
            created_ms: 1,
            cluster: "test".into(),
            cluster_version: 4,
            recovery_epoch: 0,
            tables: last.tables.iter().map(table).collect(),
            shards: vec![shard],
            bytes_total: 0,
            bytes_added: 0,
            state_ms: 0,
            archive: String::new(),
            history: None,
            first_maker: String::new(),
            forgotten: Default::default(),
            release: None,
            parent: None,
            jobs: Vec::new(),
            metadata: BTreeMap::new(),
            hold_ms: 0.0,
            wait_ms: 0.0,
        };
        content.bytes_total = content.sum_of_bytes();
        content.check().expect("valid");
        let verified = self.runtime.block_on(verify(&self.target, &content, |_| ()));
        assert!(verified.is_whole(), "{:?}", verified.problems);
        content
    }

    fn replay(
        &self,
        content: &Content,
        stop: &Stop,
        budget: u64,
    ) -> Result<(Arc<ShardMachine>, Reached), ReplayError> {
        let _within = self.runtime.enter();
        let shard = &content.shards[0];
        let options = ShardOptions { budget: MemoryBudget::new(budget), ..ShardOptions::new(KeyRange::ALL) };
        let revived = Revived { target: &self.target, content, shard, node: 1 };
        let folder = tempfile::tempdir_in(self.home.path()).expect("a folder").keep().join("store");
        let machine = revive(&revived, &folder, (&self.rocks, options), &|| true)?;
        let entries = self.archive().entries(shard.cut, shard.term);
        let reached = replay(&machine, entries, stop, Instant::now(), &mut |_| true)?;
        Ok((machine, reached))
    }
}

/// As the log has it: the kinds of a disk format.
fn archived(entry: &CommittedEntry) -> Entry {
    let LogPosition { term, leader, .. } = entry.position;
    let (kind, time_ms, payload) = match &entry.content {
        EntryContent::Blank => (0, 0, Bytes::new()),
        EntryContent::Command { time_ms, command } => (1, *time_ms, command.clone()),
        EntryContent::Membership(_) => unreachable!("none is archived here"),
    };
    Entry { term, leader, time_ms, kind, payload }
}

fn to_index(index: u64) -> Stop {
    Stop { index, ..Stop::default() }
}

proptest! {
    #![proptest_config(cases())]

    /// Sessions that go on across the cut, tables that come and go, steps in the middle of their parts, rows that leave memory.
    #[test]
    fn a_replayed_shard_is_the_shard_itself(
        mut entries in log(160),
        first in any::<prop::sample::Index>(),
        last in any::<prop::sample::Index>(),
        at_once in 1usize..40,
        flushed: bool,
        budget in prop::sample::select(&[0u64, 600][..]),
    ) {
        for entry in &mut entries {
            if matches!(entry.content, EntryContent::Membership(_)) {
                entry.content = EntryContent::Blank;
            }
        }
        let place = Place::new();
        let replica = Replica::new(1, KeyRange::ALL);
        let machine = replica.machine();
        let at = 1 + first.index(entries.len());
        entries[..at].iter().for_each(|entry| drop(apply(machine, entry.clone())));
        // From the first cut on removed rows are remembered.
        let cut = entries[at - 1].position.index + 1;
        apply(machine, command(cut, ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode()));
        if flushed {
            flush(machine);
        }
        machine.run_scans();
        let base = place.cut(machine, None);
        let before = machine.applied().expect("applied");
        let mut rest = entries[at..].to_vec();
        rest.truncate(last.index(rest.len() + 1));
        for entry in &mut rest {
            entry.position.index += 1;
            apply(machine, entry.clone());
        }
        place.put(&rest, before, at_once);

        let content = place.content(&[&base]);
        let end = cut + rest.len() as u64;
        let (replayed, reached) = place.replay(&content, &to_index(end), budget).expect("replayed");
        prop_assert_eq!(reached.entries, rest.len() as u64);
        let (found, expected) = (fingerprint(&replayed), fingerprint(machine));
        prop_assert_eq!(found.digest, expected.digest);
        prop_assert_eq!(found.metadata, expected.metadata);
        prop_assert_eq!(found.applied.map(|at| at.index), Some(end));
        // What it writes is a delta upon the checkpoint, and both add up to what there is.
        if !rest.is_empty() {
            let delta = place.cut(&replayed, Some(cut));
            let own = place.cut(machine, None);
            prop_assert_eq!(&delta.tables, &own.tables);
            place.content(&[&base, &delta]);
        }
    }
}

/// SGD, one column.
const TABLE: u32 = 2;
const JOB: u64 = 5;

fn row(session: u64, seq: u64, id: u64) -> Bytes {
    one(session, seq, TABLE, Operation::Gradient, &[(id, &[-1.0])])
}

fn sums() -> Bytes {
    let mut body = PushBodyBuilder::new(0);
    let key = evershard_proto::key::key_of(TABLE, 7);
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &[key])
        .copy_from_slice(&(-1.0_f32).to_le_bytes());
    body.finish(0, 1, 0)
}

fn part(step: u64, part: u32, of: u32) -> Bytes {
    ShardCommand::Step { job: JOB, step, part, of, body: sums() }.encode()
}

fn at(index: u64, time_ms: u64, command: Bytes) -> CommittedEntry {
    let position = LogPosition { term: 1, leader: 1, index };
    CommittedEntry { position, content: EntryContent::Command { time_ms, command } }
}

/// A shard that was cut at entry 4, and went on.
fn shard() -> (Place, Content) {
    let (place, replica) = (Place::new(), Replica::new(1, KeyRange::ALL));
    let machine = replica.machine();
    for entry in [at(1, 100, schema(TABLE, false)), at(2, 200, row(8, 1, 7)), at(3, 300, part(0, 0, 1))] {
        apply(machine, entry);
    }
    apply(machine, at(4, 400, ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode()));
    let base = place.cut(machine, None);
    let behind = [
        // Sent before the cut, and again: its answer was lost.
        at(5, 500, row(8, 1, 7)),
        at(6, 600, part(1, 0, 2)),
        at(7, 700, row(8, 2, 1)),
        at(8, 800, part(1, 1, 2)),
        at(9, 900, ShardCommand::Scrub { scrub_id: 3 }.encode()),
        at(10, 1000, row(8, 3, 2)),
        at(11, 1100, part(2, 0, 1)),
        at(12, 1200, row(8, 4, 3)),
    ];
    place.put(&behind, machine.applied().expect("applied"), 3);
    let content = place.content(&[&base]);
    (place, content)
}

/// The last entry, and the weight of the row that every step changes.
fn reached(place: &Place, content: &Content, stop: &Stop) -> Result<(u64, f32), String> {
    let (machine, _) = place.replay(content, stop, 0).map_err(|error| error.to_string())?;
    Ok((machine.applied().expect("applied").index, pull(&machine, TABLE, 7).0[0]))
}

#[test]
fn an_outage_after_a_checkpoint_does_not_make_it_look_later() {
    // The cut is at 400 with no lag. All later entries lag by `LAG_MS`.
    let (place, content) = shard();
    let until =
        |time_ms, made_by_ms| reached(&place, &content, &Stop { time_ms, made_by_ms, ..Stop::default() });
    assert_eq!(until(450, 410), Ok((4, 2.0)));
    let cut = Entry { term: content.shards[0].term, leader: 1, time_ms: 400, kind: 0, payload: Bytes::new() };
    let segment = Segment {
        kind: SegmentKind::Entries,
        group: GROUP,
        first: 4,
        before: (cut.term, cut.leader),
        missing_from: None,
        lag_ms: Some(0),
        until_ms: 0,
        entries: vec![cut],
    };
    place.runtime.block_on(place.archive().put(&segment)).expect("put");
    assert_eq!(until(450, 0), Ok((4, 2.0)));
    assert!(until(350, 410).expect_err("too early").contains("later point"));
}

#[test]
fn it_stops_where_it_is_told_to() {
    let (place, content) = shard();
    let steps = |steps: u64| Stop { steps: [(JOB, steps)].into(), ..Stop::default() };
    let time = |steps: u64, time_ms: u64| Stop {
        steps: [(JOB, steps)].into(),
        time_ms: LAG_MS + time_ms,
        ..Stop::default()
    };
    let reached = |stop: Stop| reached(&place, &content, &stop);
    // Right behind the last part of the step; what was sent twice counts once.
    assert_eq!(reached(steps(1)), Ok((4, 2.0)));
    assert_eq!(reached(steps(2)), Ok((8, 4.0)));
    assert_eq!(reached(steps(3)), Ok((11, 5.0)));
    // The meta group says how many steps are over by then: no part of a later one comes, and all of these do.
    assert_eq!(reached(time(1, 750)), Ok((5, 2.0)));
    assert_eq!(reached(time(2, 750)), Ok((8, 4.0)));
    assert_eq!(reached(time(2, 1000)), Ok((10, 4.0)));
    assert_eq!(reached(time(2, 1150)), Ok((10, 4.0)));
    assert_eq!(reached(time(3, 1150)), Ok((11, 5.0)));
    assert_eq!(reached(to_index(4)), Ok((4, 2.0)));
    assert_eq!(reached(to_index(7)), Ok((7, 3.0)), "in the middle of a step, as it was said");

    let refused = |stop: Stop, words: &str| {
        let error = reached(stop).expect_err("refused");
        assert!(error.contains(words), "{error}");
    };
    refused(steps(0), "later point");
    refused(to_index(3), "later point");
    refused(time(1, 350), "later point");
    refused(steps(4), "ends with entry 12, before the end of step 4");
    refused(to_index(13), "ends with entry 12, before entry 13");
    refused(time(3, 1300), "ends with entry 12");
    // Nothing came until then.
    place.runtime.block_on(place.archive().put_reach(13, LAG_MS + 1300)).expect("put");
    assert_eq!(reached(time(3, 1300)), Ok((12, 5.0)));
    refused(time(3, 1301), "ends with entry 12");
}

#[test]
fn a_prepared_sum_counts_from_its_commit_also_across_a_cut() {
    let entry = |step, action| {
        ShardCommand::Prepared(PreparedEntry { job: JOB, step, ballot: 1, action: Some(action) }).encode()
    };
    let prepare = |step| entry(step, Action::Prepare(PreparedPart { part: 0, of: 1, body: sums() }));
    let (place, replica) = (Place::new(), Replica::new(1, KeyRange::ALL));
    let machine = replica.machine();
    apply(machine, at(1, 100, schema(TABLE, false)));
    apply(machine, at(2, 200, prepare(0)));
    apply(machine, at(3, 300, ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode()));
    let base = place.cut(machine, None);
    let behind = [
        at(4, 400, entry(0, Action::Commit(0))),
        at(5, 500, prepare(1)),
        at(6, 600, row(8, 1, 1)),
        at(7, 700, entry(1, Action::Commit(0))),
    ];
    place.put(&behind, machine.applied().expect("applied"), 3);
    let content = place.content(&[&base]);
    let reached = |steps, time_ms| {
        reached(&place, &content, &Stop { steps: [(JOB, steps)].into(), time_ms, ..Stop::default() })
    };
    assert_eq!(reached(1, 0), Ok((4, 1.0)));
    assert_eq!(reached(1, LAG_MS + 750), Ok((6, 1.0)));
    assert_eq!(reached(2, 0), Ok((7, 2.0)));
}

#[test]
fn whoever_is_gone_ends_it() {
    let (place, content) = shard();
    let _within = place.runtime.enter();
    let revived = Revived { target: &place.target, content: &content, shard: &content.shards[0], node: 1 };
    let folder = place.home.path().join("unwanted");
    let options = || ShardOptions::new(KeyRange::ALL);
    let error = revive(&revived, &folder, (&place.rocks, options()), &|| false).expect_err("nobody wants it");
    assert_matches!(error, ReplayError::Unwanted);
    let machine = revive(&revived, &place.home.path().join("wanted"), (&place.rocks, options()), &|| true)
        .expect("revived");
    let entries = place.archive().entries(4, 1);
    let later = Instant::now() + Duration::from_mins(1);
    let error = replay(&machine, entries, &to_index(99), later, &mut |reached| reached.entries == 0);
    assert_matches!(error, Err(ReplayError::Unwanted));
}
