//! Diffs against maps, with equal and different table numbers.

use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::key::key_of;
use proptest::prelude::*;

use super::*;
use crate::run::{RowHead, RunShape, RunWriter};
use crate::testing::{TABLE, content_of, directory};

/// Two parts of a few rows, which are divided again and again, and all in files.
const TINY: Limits = Limits { part_bytes: 64, part_bytes_max: 128, parts_max: 2, buffer_bytes: 64 };
const TOP: usize = 3;

/// The last float is optimizer state.
#[derive(Debug, Clone, PartialEq)]
struct Row {
    counting: bool,
    steps: u32,
    floats: Vec<f32>,
}

type Rows = BTreeMap<u64, Row>;

fn row(floats: &[f32]) -> Row {
    Row { counting: false, steps: 1, floats: floats.to_vec() }
}

async fn content(target: &Target, table: u32, rows: &Rows, version: u64) -> Content {
    let by_key = BTreeMap::from_iter(rows.iter().map(|(id, row)| (key_of(table, *id), row)));
    let mut runs = Vec::new();
    for some in Vec::from_iter(by_key).chunks(rows.len() / 4 + 1) {
        let shape = RunShape { dim: some[0].1.floats.len() as u32 - 1, state: 1, notes: 0 };
        let mut run = RunWriter::new(table, shape).expect("a shape");
        for (key, row) in some {
            let flags = if row.counting { RowHead::COUNTING } else { 0 };
            let head = RowHead { version, steps: row.steps, flags };
            run.push(*key, head, &row.floats[..shape.floats(&head)]).expect("it goes in");
        }
        runs.push(target.put_run(&run.finish().expect("rows")).await.expect("put"));
    }
    let mut content = content_of(target, "a", 1, runs).await.expect("put");
    content.tables[0].number = table;
    content
}

async fn diff(limits: Limits, a: &Rows, b: &Rows, table_b: u32) -> RowsDiff {
    let (_home, target) = directory();
    let contents = [content(&target, TABLE, a, 3).await, content(&target, table_b, b, 5).await];
    let sides = contents.each_ref().map(|content| Side { target: &target, content });
    diff_within(limits, sides, ["items"; 2], TOP, &mut || ()).await.expect("a diff").rows
}

fn same(a: f32, b: f32) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

fn live(rows: &Rows) -> BTreeMap<u64, &Row> {
    rows.iter().filter(|(_, row)| !row.counting).map(|(id, row)| (*id, row)).collect()
}

fn weights(row: &Row) -> impl Iterator<Item = f64> {
    row.floats[..row.floats.len() - 1].iter().map(|float| f64::from(*float))
}

fn assert_near(found: f64, expected: f64) {
    assert!((found - expected).abs() <= 1e-12 * expected.abs(), "{found} is not {expected}");
}

fn check_summary(found: &Summary, rows: &BTreeMap<u64, &Row>) {
    let all = || rows.values().flat_map(|row| weights(row));
    assert_eq!(found.rows, rows.len() as u64);
    assert_near(found.squares, all().filter(|it| it.is_finite()).map(|it| it * it).sum());
    assert_eq!(found.non_finite, all().filter(|it| !it.is_finite()).count() as u64);
    let bad = rows.iter().filter(|(_, row)| row.floats.iter().any(|it| !it.is_finite()));
    assert_eq!(found.non_finite_ids.sorted(), Vec::from_iter(bad.map(|(id, _)| *id).take(TOP)));
    assert_eq!(found.norms.zeros + found.norms.bins().map(|(_, count)| count).sum::<u64>(), found.rows);
}

fn check(found: &RowsDiff, a: &Rows, b: &Rows) {
    let counted = |row: Option<&Row>| row.filter(|row| row.counting).map(|row| row.steps);
    let ids = BTreeSet::from_iter(a.keys().chain(b.keys()));
    assert_eq!(
        found.counting,
        ids.iter().filter(|id| counted(a.get(id)) != counted(b.get(id))).count() as u64
    );
    let [a, b] = [a, b].map(live);
    check_summary(&found.a, &a);
    check_summary(&found.b, &b);
    for (count, listed, own, other) in
        [(found.added, &found.added_ids, &b, &a), (found.removed, &found.removed_ids, &a, &b)]
    {
        let alone = Vec::from_iter(own.keys().copied().filter(|id| !other.contains_key(id)));
        assert_eq!(count, alone.len() as u64);
        assert_eq!(listed.sorted(), alone[..alone.len().min(TOP)]);
    }
    let both = Vec::from_iter(a.iter().filter_map(|(id, one)| Some((*id, *one, *b.get(id)?))));
    let is_same = |one: &Row, other: &Row| {
        (one.steps, one.floats.len()) == (other.steps, other.floats.len())
            && one.floats.iter().zip(&other.floats).all(|(a, b)| same(*a, *b))
    };
    assert_eq!(found.changed, both.iter().filter(|(_, one, other)| !is_same(one, other)).count() as u64);
    let pairs = |one, other| weights(one).zip(weights(other)).filter(|(a, b)| a.is_finite() && b.is_finite());
    let all = || both.iter().flat_map(|(_, one, other)| pairs(one, other));
    let norm = |of: fn((f64, f64)) -> f64| all().map(|pair| of(pair).powi(2)).sum::<f64>().sqrt();
    let before = norm(|(a, _)| a);
    assert_near(found.distance(), norm(|(a, b)| a - b));
    assert_eq!(found.drift().is_some(), before > 0.0);
    if let Some((drift, growth)) = found.drift().zip(found.growth()) {
        assert_near(drift, norm(|(a, b)| a - b) / before);
        assert_near(growth, norm(|(_, b)| b) / before);
    }
    let largest = all().map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
    assert_eq!(found.weights.map_or(0.0, |at| at.difference), largest);
    let distance = |one, other| pairs(one, other).map(|(a, b)| (a - b).powi(2)).sum::<f64>().sqrt();
    let mut distances =
        Vec::from_iter(both.iter().map(|(_, one, other)| distance(one, other)).filter(|it| *it > 0.0));
    distances.sort_by(|one, other| other.total_cmp(one));
    assert_eq!(found.moved().len(), distances.len().min(TOP));
    for (moved, expected) in found.moved().into_iter().zip(distances) {
        assert_near(moved.distance, expected);
        assert_near(distance(a[&moved.id], b[&moved.id]), expected);
    }
}

fn rows(dim: usize) -> impl Strategy<Value = Rows> {
    let odd = prop::sample::select(vec![-0.0, 0.0, f32::NAN, f32::INFINITY, f32::MAX, -f32::MAX, 1e-40]);
    let float = prop_oneof![12 => Just(1.0_f32), 2 => -9.0..9.0_f32, 1 => odd];
    let row = (prop::bool::weighted(0.2), 1..3_u32, prop::collection::vec(float, dim + 1));
    let row = row.prop_map(|(counting, steps, floats)| Row { counting, steps, floats });
    prop::collection::btree_map(0..60_u64, row, 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_difference_is_found_and_no_other(
        a in rows(5),
        b in prop_oneof![rows(5), rows(9), rows(2)],
        table_b in TABLE..TABLE + 3,
        limits in prop::sample::select(vec![TINY, Limits::DEFAULT]),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        check(&runtime.block_on(diff(limits, &a, &b, table_b)), &a, &b);
    }
}

#[tokio::test]
async fn many_rows_are_compared_over_many_batches_and_parts() {
    let a: Rows = (0..9000).map(|id| (id, row(&[1.0; 3]))).collect();
    let mut b: Rows = (100..9100).map(|id| (id, row(&[1.0; 3]))).collect();
    b.insert(2048, row(&[1.5, 1.0, 3.0]));
    // A part is longer than a piece, so records span pieces.
    let divided = Limits { part_bytes: 1 << 20, part_bytes_max: 100_000, parts_max: 2, buffer_bytes: 5000 };
    for (limits, table_b) in [(Limits::DEFAULT, TABLE), (Limits::DEFAULT, 9), (divided, 9)] {
        let found = diff(limits, &a, &b, table_b).await;
        check(&found, &a, &b);
        assert_eq!(found.weights, Some(Farthest { difference: 0.5, id: 2048, column: 0 }));
        assert_eq!(found.state, Some(Farthest { difference: 2.0, id: 2048, column: 0 }));
        assert!((found.a.norms.median().expect("rows") / 2_f64.sqrt() - 1.0).abs() < 0.2);
    }
}

#[tokio::test]
async fn tables_of_one_side_and_of_the_same_files_are_measured() {
    let (_home, target) = directory();
    let rows: Rows = [(1, row(&[3.0, 4.0, f32::NAN]))].into();
    let content = content(&target, TABLE, &rows, 3).await;
    let side = Side { target: &target, content: &content };
    let none = Rows::new();
    for (names, compared, a, b) in [
        (["items", "items"], Compared::SameFiles, &rows, &rows),
        (["items", "others"], Compared::OneSide, &rows, &none),
        (["others", "items"], Compared::OneSide, &none, &rows),
    ] {
        let before = target.bytes_read();
        let found = diff_table(side, side, names, TOP, &mut || ()).await.expect("a diff");
        assert_eq!(found.compared, compared);
        check(&found.rows, a, b);
        assert_eq!(target.bytes_read() - before, side.bytes_of(&content.tables[0]));
        assert_eq!(bytes_to_read(side, side, names), side.bytes_of(&content.tables[0]));
    }
}
