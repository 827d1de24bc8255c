//! Random histories of one shard, in which ids are forgotten and erased between splits, merges and new training.

use std::collections::{BTreeMap, BTreeSet};

use evershard_formats::bytes_or_damaged;
use evershard_formats::golden::golden;
use evershard_proto::key::id_of;
use proptest::prelude::*;

use super::scan::each_row;
use super::*;
use crate::follow::Feed;
use crate::follow::tests::{Copy, Source};
use crate::name::CheckpointName;
use crate::reader::{Batch, Selection, TableRows};
use crate::testing::{TABLE, directory};
use crate::verify::verify;

type Rows = BTreeMap<u64, f32>;
/// Ids that are set or removed, an id to forget, a split or an erasure, and links to merge.
type Round = (Vec<(u64, bool)>, Option<u64>, u8, usize);

fn record_of(id: u64, forgotten: u64, line: String) -> Forgetting {
    Forgetting {
        id,
        namespace: "default".into(),
        table: "items".into(),
        lines: vec![line],
        ids: forgotten.to_le_bytes().to_vec().into(),
        ..Forgetting::default()
    }
}

/// What a restore would get, which must agree with the counts.
async fn read(target: &Target, name: &CheckpointName) -> Rows {
    let mut content = target.get_manifest(name).await.unwrap();
    assert_eq!(verify(target, &content, |_| ()).await.problems, [""; 0]);
    hide_and_count(target, &mut content).await.unwrap();
    assert_eq!(verify(target, &content, |_| ()).await.problems, [""; 0]);
    let mut rows = TableRows::new(target, &content, TABLE, Selection::live());
    let mut batch = Batch::default();
    let mut found = Rows::new();
    while rows.next_batch(&mut batch).await.unwrap() {
        found.extend(batch.rows().map(|row| (id_of(TABLE, row.key), row.values[0])));
    }
    found
}

/// The first weight of each row in any file of the target.
async fn stored_values(target: &Target) -> BTreeSet<u32> {
    let mut values = BTreeSet::new();
    let mut files = BTreeSet::new();
    for listed in target.list().await.unwrap() {
        let content = target.get_manifest(&listed.name).await.unwrap();
        files.extend(content.files().iter().map(|file| file.path()));
        for run in content.shards[0].links.iter().flat_map(|link| &link.runs) {
            let note = |row: crate::run::StoredRow<'_>, _| {
                let mut floats = Vec::new();
                row.read_floats(&mut floats);
                values.extend(floats.first().map(|value| *value as u32));
                Ok(())
            };
            each_row(target, run, note).await.unwrap();
        }
    }
    assert_eq!(target.names_in("files").await.unwrap().len(), files.len(), "the old files are gone");
    values
}

async fn run_history(rounds: Vec<Round>) {
    let (_home, target) = directory();
    let mut source = Source::new(&target).await;
    let mut copy = Copy::default();
    let mut saved = Vec::<(CheckpointName, Rows)>::new();
    // Each write has a value of its own.
    let mut written = Vec::new();
    let mut forbidden = BTreeSet::new();
    for (number, (writes, forgotten, event, merged)) in (1..).zip(rounds) {
        if let Some(id) = forgotten {
            publish(&target, &[record_of(number, id, source.content.line())]).await.unwrap();
            source.write(id, None);
            source.content.forgotten.applied.insert(number);
            for (_, rows) in &mut saved {
                rows.remove(&id);
            }
            forbidden.extend((0..).zip(&written).filter(|(_, own)| **own == id).map(|(value, _)| value));
        }
        if let Some((_, rows)) = saved.last() {
            let mut feed = Feed::new(target.clone());
            let newest = feed.newest().await.unwrap().unwrap();
            assert!(copy.follow(&mut feed, &newest).await.unwrap());
            assert_eq!(&copy.rows, rows, "a copy needs no new checkpoint");
        }
        for (id, stays) in writes {
            source.write(id, stays.then_some(written.len() as f32));
            written.push(id);
        }
        if event == 0 {
            source.split();
        }
        source.merge(merged).await;
        saved.push((source.checkpoint().await.name.clone(), source.rows()));
        if event == 1 && !forbidden.is_empty() {
            let erasure = erase(&target).await.unwrap();
            assert!(erasure.left.is_empty() && erasure.files_left.is_none(), "{erasure:?}");
            assert!(stored_values(&target).await.is_disjoint(&forbidden));
            assert!(erase(&target).await.unwrap().rewritten.is_empty());
            source.content = target.get_manifest(&source.content.name).await.unwrap();
        }
    }
    for (name, rows) in &saved {
        assert_eq!(&read(&target, name).await, rows, "{name}");
    }
}

fn sample_record() -> Forgetting {
    Forgetting { jobs: vec![9], suffix: ".items".into(), created_ms: 5, ..record_of(7, 3, "line".into()) }
}

#[test]
fn a_record_stays_as_it_is() {
    let bytes = golden(env!("CARGO_MANIFEST_DIR"), "forgotten-1.bin", &record::encode(&sample_record()));
    assert_eq!(record::decode(&bytes), Some(sample_record()));
}

#[tokio::test]
async fn a_damaged_record_stops_the_readers() {
    let (home, target) = directory();
    let mut content = Source::new(&target).await.content;
    publish(&target, &[sample_record()]).await.unwrap();
    std::fs::write(home.path().join("forgotten/notes.txt"), "another program's").unwrap();
    hide(&target, &mut content).await.unwrap();
    std::fs::write(home.path().join("forgotten/0000000000000007-default.ids"), "EVSHFGT").unwrap();
    assert!(hide(&target, &mut content).await.unwrap_err().is_damage());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_reader_and_no_erased_file_has_a_forgotten_row(
        rounds in prop::collection::vec(
            (
                prop::collection::vec((0..6_u64, prop::bool::weighted(0.8)), 0..5),
                prop::option::weighted(0.4, 0..6_u64),
                0..4_u8,
                0..4_usize,
            ),
            10,
        ),
    ) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run_history(rounds));
    }
}

proptest! {
    #[test]
    fn fuzz_forgotten_record(bytes in bytes_or_damaged(Just(record::encode(&sample_record()).to_vec()))) {
        prop_assert!(record::decode(&bytes).is_none_or(|record| record == sample_record()));
    }
}
