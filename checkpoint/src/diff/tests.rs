//! Diffs against maps, and tables that cannot be compared.

use std::collections::BTreeMap;

use evershard_proto::key::id_of;
use proptest::prelude::*;

use super::*;
use crate::manifest::RunEntry;
use crate::run::{RowHead, RunWriter};
use crate::testing::{SHAPE, TABLE, content_of, directory};

#[derive(Debug, Clone, Copy, PartialEq)]
struct Row {
    counting: bool,
    steps: u32,
    floats: [f32; 3],
}

type Rows = BTreeMap<u64, Row>;

async fn put(target: &Target, rows: &Rows, version: u64) -> Vec<RunEntry> {
    let mut entries = Vec::new();
    for some in rows.iter().collect::<Vec<_>>().chunks(7) {
        let mut run = RunWriter::new(TABLE, SHAPE).expect("a shape");
        for (key, row) in some {
            let flags = if row.counting { RowHead::COUNTING } else { 0 };
            let head = RowHead { version, steps: row.steps, flags };
            run.push(**key, head, &row.floats[..SHAPE.floats(&head)]).expect("it goes in");
        }
        entries.push(target.put_run(&run.finish().expect("rows")).await.expect("put"));
    }
    entries
}

async fn content(target: &Target, name: &str, rows: &Rows, version: u64) -> Content {
    let runs = put(target, rows, version).await;
    content_of(target, name, 1, runs).await.expect("put")
}

async fn diff(target: &Target, a: &Content, b: &Content) -> TableDiff {
    let side = |content| Side { target, content };
    diff_table(side(a), side(b), "items", |_| ()).await.expect("a diff")
}

fn same(a: f32, b: f32) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

fn expected(a: &Rows, b: &Rows) -> RowsDiff {
    let mut found = RowsDiff::default();
    let keys: BTreeSet<u64> = a.keys().chain(b.keys()).copied().collect();
    let live = |row: Option<&Row>| row.copied().filter(|row| !row.counting);
    let counted = |row: Option<&Row>| row.copied().filter(|row| row.counting).map(|row| row.steps);
    for key in keys {
        let (one, other) = (a.get(&key), b.get(&key));
        found.counting += u64::from(counted(one) != counted(other));
        found.rows_a += u64::from(live(one).is_some());
        found.rows_b += u64::from(live(other).is_some());
        match (live(one), live(other)) {
            (Some(one), Some(other)) => {
                let pairs = || one.floats.into_iter().zip(other.floats);
                let same_rows = one.steps == other.steps && pairs().all(|(a, b)| same(a, b));
                found.changed += u64::from(!same_rows);
                for (column, (a, b)) in pairs().enumerate().filter(|(_, (a, b))| !same(*a, *b)) {
                    if !(a.is_finite() && b.is_finite()) {
                        found.non_finite += 1;
                        continue;
                    }
                    let (farthest, column) = if column < 2 {
                        (&mut found.weights, column)
                    } else {
                        (&mut found.state, column - 2)
                    };
                    let difference = (f64::from(a) - f64::from(b)).abs();
                    if farthest.is_none_or(|known| known.difference < difference) {
                        *farthest = Some(Farthest { difference, id: id_of(TABLE, key), column });
                    }
                }
            }
            (Some(_), None) => found.removed += 1,
            (None, Some(_)) => found.added += 1,
            (None, None) => {}
        }
    }
    found
}

fn rows() -> impl Strategy<Value = Rows> {
    let float =
        prop_oneof![Just(1.0_f32), Just(-0.0), Just(0.0), Just(f32::NAN), Just(f32::MAX), Just(-f32::MAX)];
    let row = (prop::bool::weighted(0.2), 1..3_u32, prop::array::uniform3(float));
    let row = row.prop_map(|(counting, steps, floats)| Row { counting, steps, floats });
    prop::collection::btree_map(0..60_u64, row, 0..50)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_difference_is_found_and_no_other(a in rows(), b in rows()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let (_home, target) = directory();
            let (one, other) = (content(&target, "a", &a, 3).await, content(&target, "b", &b, 5).await);
            let found = diff(&target, &one, &other).await;
            if a.is_empty() && b.is_empty() {
                assert_eq!(found.rows, Compared::SameFiles);
                return;
            }
            let expected = expected(&a, &b);
            assert_eq!(found.rows, Compared::Rows(expected));
            assert_eq!((found.added(), found.removed(), found.changed()), (Some(expected.added), Some(expected.removed), Some(expected.changed)));
            // The digest agrees.
            assert_eq!(found.is_same(), one.tables[0].digest == other.tables[0].digest);
        });
    }
}

#[tokio::test]
async fn many_rows_are_compared_over_many_batches() {
    let (_home, target) = directory();
    let row = |value: f32| Row { counting: false, steps: 1, floats: [value; 3] };
    let a: Rows = (0..5000).map(|key| (key, row(1.0))).collect();
    let mut b: Rows = (100..5100).map(|key| (key, row(1.0))).collect();
    b.insert(2048, row(1.5));
    let (one, other) = (content(&target, "a", &a, 3).await, content(&target, "b", &b, 3).await);
    let mut told = Vec::new();
    let side = |content| Side { target: &target, content };
    let found = diff_table(side(&one), side(&other), "items", |rows| told.push(rows)).await.expect("a diff");
    let Compared::Rows(rows) = found.rows else { panic!("row by row") };
    assert_eq!((rows.added, rows.removed, rows.changed), (100, 100, 1));
    let farthest = Farthest { difference: 0.5, id: id_of(TABLE, 2048), column: 0 };
    assert_eq!((rows.weights, rows.state), (Some(farthest), Some(farthest)));
    assert!(told.len() > 3 && told.is_sorted(), "{told:?}");
    let names = table_names(&one, &other);
    assert!(bytes_to_read(side(&one), side(&other), &names) > 100_000);
    assert_eq!(bytes_to_read(side(&one), side(&one), &names), 0);
}

#[tokio::test]
async fn tables_of_one_side_of_the_same_files_and_of_other_numbers() {
    let (_home, target) = directory();
    let rows: Rows = [(1, Row { counting: false, steps: 1, floats: [1.0; 3] })].into();
    let one = content(&target, "a", &rows, 3).await;
    let found = diff(&target, &one, &one).await;
    assert!(found.is_same() && found.rows == Compared::SameFiles && found.changed() == Some(0));

    let mut other = one.clone();
    other.tables[0].name = "others".into();
    assert_eq!(table_names(&one, &other), ["items", "others"]);
    let found = diff(&target, &one, &other).await;
    assert_eq!((found.added(), found.removed(), found.is_same()), (Some(0), Some(1), false));
    let found = diff(&target, &other, &one).await;
    assert_eq!((found.added(), found.removed(), found.is_same()), (Some(1), Some(0), false));

    let mut other = one.clone();
    other.tables[0].number = 9;
    let found = diff(&target, &one, &other).await;
    assert_eq!((found.rows.clone(), found.added(), found.is_same()), (Compared::Numbers, None, false));

    let mut other = one.clone();
    other.tables[0].definition.push(0);
    assert!(!diff(&target, &one, &other).await.is_same(), "the rows are, the definition is not");
}
