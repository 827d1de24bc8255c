//! Channels that move back and forth, the copies that follow them, and retention.

use std::assert_matches;
use std::ops::ControlFlow;
use std::time::Duration;

use evershard_formats::bytes_or_damaged;
use evershard_formats::golden::golden;
use proptest::prelude::*;

use super::*;
use crate::follow::Feed;
use crate::follow::tests::{Copy, Source};
use crate::prune::{Keep, PruneOptions, prune};
use crate::testing::directory;

const MOVE: &str = r#"{"moved_ms":5,"nonce":"ab","release":"v1","run":"ml"}"#;

fn named(name: &str) -> CheckpointName {
    name.parse().unwrap()
}

/// Makes a checkpoint, and a release of it.
async fn release(target: &Target, source: &mut Source, name: &str, run: &str) -> CheckpointName {
    let mut content = Content::clone(&*source.checkpoint().await);
    let checkpoint = std::mem::replace(&mut content.name, named(name));
    let tables = vec!["items".to_owned()];
    content.release =
        Some(Release { run: run.into(), tables, checkpoint, released_ms: 0, metrics: BTreeMap::new() });
    target.finish(&content).await.unwrap();
    content.name
}

#[tokio::test]
async fn of_two_moves_from_one_place_one_fails() {
    let (_home, target) = directory();
    let mut source = Source::new(&target).await;
    let mut names = Vec::new();
    for name in ["v1", "v2", "v3"] {
        names.push(release(&target, &mut source, name, "ml").await);
    }
    let [mut one, mut other] = [(); 2].map(|()| Channel::new(named("production")));
    one.set(&target, None, Some(&names[0])).await.unwrap();
    let from = Some(&names[0]);
    let outcomes =
        tokio::join!(one.set(&target, from, Some(&names[1])), other.set(&target, from, Some(&names[2])));
    let (winner, lost) = match outcomes {
        (Ok(()), Err(lost)) => (&names[1], lost),
        (Err(lost), Ok(())) => (&names[2], lost),
        both => panic!("{both:?}"),
    };
    assert_matches!(lost, ReleaseError::Moved { found, .. } if found.as_ref() == Some(winner));
    one.set(&target, from, Some(winner)).await.expect("a call can be repeated");

    let of_fork = release(&target, &mut source, "trial", "fork").await;
    for wrong in [of_fork, named("c1")] {
        assert_matches!(one.set(&target, Some(winner), Some(&wrong)).await, Err(ReleaseError::Refused(_)));
    }
    one.set(&target, Some(winner), None).await.unwrap();
    assert!(Channel::all(&target).await.unwrap().is_empty());
}

#[tokio::test]
async fn retention_neither_deletes_nor_counts_a_release() {
    let (_home, target) = directory();
    let mut source = Source::new(&target).await;
    release(&target, &mut source, "v1", "ml").await;
    source.checkpoint().await;
    release(&target, &mut source, "v2", "ml").await;
    let options = PruneOptions { keep: Keep::new(2, 0, 0).unwrap(), grace: Duration::ZERO };
    let report = prune(&target, &options, |_| ControlFlow::Continue(())).await.unwrap();
    assert_eq!(report.removed, [named("c1")]);
}

/// Ids that are set or removed, whether the shard splits, the release to move to, and whether the copy is interrupted.
type Round = (Vec<(u64, bool)>, bool, usize, bool);

async fn run_history(rounds: Vec<Round>) {
    let (_home, target) = directory();
    let mut source = Source::new(&target).await;
    let mut channel = Channel::new(named("production"));
    let mut feed = Feed::of_channel(target.clone(), channel.name.clone());
    let mut copy = Copy::default();
    let mut releases = Vec::new();
    let mut served: Option<usize> = None;
    (100..120).for_each(|id| source.write(id, Some(0.0)));
    for (number, (writes, splits, pick, is_interrupted)) in rounds.into_iter().enumerate() {
        for (id, stays) in &writes {
            source.write(*id, stays.then_some(number as f32));
        }
        if splits {
            source.split();
        }
        let name = release(&target, &mut source, &format!("v{number}"), "ml").await;
        releases.push((name, source.rows(), writes.len()));
        let wanted = pick % releases.len();
        let (name, rows, _) = &releases[wanted];
        channel.set(&target, channel.release().cloned().as_ref(), Some(name)).await.unwrap();
        let content = feed.newest().await.unwrap().unwrap();
        assert_eq!(content.name, *name);
        copy.is_interrupted = is_interrupted;
        if copy.follow(&mut feed, &content).await.is_ok() {
            assert_eq!(&copy.rows, rows);
            if let Some(served) = served {
                let between = &releases[served.min(wanted) + 1..=served.max(wanted)];
                let differing = between.iter().map(|(.., writes)| writes).sum();
                assert!(!copy.is_whole && copy.received <= differing, "it gets only the rows that differ");
            }
        }
        served = (!is_interrupted).then_some(wanted);
    }
}

#[test]
fn a_move_stays_as_it_is() {
    let bytes = golden(env!("CARGO_MANIFEST_DIR"), "move-1.json", MOVE.as_bytes());
    assert_eq!(
        serde_json::json!(channel::parse(&bytes).unwrap()),
        MOVE.parse::<serde_json::Value>().unwrap()
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_equals_each_release_that_its_channel_points_to(
        rounds in prop::collection::vec(
            (
                prop::collection::vec((0..8_u64, prop::bool::weighted(0.7)), 0..4),
                prop::bool::weighted(0.2),
                0..100_usize,
                prop::bool::weighted(0.3),
            ),
            10,
        ),
    ) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run_history(rounds));
    }
}

proptest! {
    #[test]
    fn fuzz_channel_move(bytes in bytes_or_damaged(Just(MOVE.as_bytes().to_vec()))) {
        let release = channel::parse(&bytes).and_then(|parsed| parsed.release);
        prop_assert!(release.is_none_or(|name| name.as_str().parse::<CheckpointName>().is_ok()));
    }
}
