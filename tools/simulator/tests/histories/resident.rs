//! Jobs on resident rows: their commits, and their holds on tables.

use serde_json::{Value, json};

use crate::support::{Run, history, step};

const SEED: u64 = 1;

/// A job whose table fits in its cache, with these `changes`.
fn train(spans: usize, changes: &Value) -> Value {
    let mut training = json!({
        "is_wide": false, "cache_percent": 1000, "steps": 16, "span_steps_max": 4, "others": "none", "salt": 1,
    });
    training.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    step(spans, json!({"resident": training}))
}

/// Returns the log of events, after checking that every step took effect.
fn expect_valid(shards: u32, steps: &[Value]) -> String {
    let mut run = Run::of(&history(SEED, 3, shards, steps));
    let operations = run.expect_valid()["operations"].take();
    let done: u64 = operations.as_object().unwrap().values().filter_map(Value::as_u64).sum();
    assert_eq!(done, steps.len() as u64, "{operations}");
    run.events(SEED)
}

#[test]
fn a_commit_overwrites_no_write_of_another_client() {
    expect_valid(2, &[train(0, &json!({"others": "both", "steps": 40}))]);
}

#[test]
fn a_hold_outlasts_a_split() {
    expect_valid(1, &[train(1, &json!({"span_steps_max": 10})), step(0, json!({"split": {"shard": 0}}))]);
}

#[test]
fn a_tiny_cache_keeps_the_rows_that_are_being_committed() {
    expect_valid(1, &[train(0, &json!({"cache_percent": 0}))]);
}

#[test]
fn the_hold_of_a_worker_that_dies_in_a_large_commit_ends_with_its_lease() {
    let death = json!({"commit": 1, "after_ms": 5});
    let events = expect_valid(1, &[train(0, &json!({"is_wide": true, "steps": 8, "death": death}))]);
    assert!(events.contains("the largest of 2 parts"), "{events}");
    let waited = events.split_once("a write waited ").and_then(|(_, rest)| rest.split_once("s for"));
    assert!(waited.is_some_and(|(seconds, _)| seconds.parse().is_ok_and(|it: f32| it > 3.0)), "{events}");
}

#[test]
fn a_checkpoint_beside_two_jobs_on_one_table_restores_both() {
    let checkpoint = step(0, json!({"checkpoint": {"base": false}}));
    let restore = step(0, json!({"restore": {"checkpoint": 0, "shards": 0}}));
    let both = |spans| train(spans, &json!({"others": "both"}));
    // Meanwhile the other job decides a step, which waits for the hold.
    let write = step(0, json!({"write": {"table": "plain", "change": "push", "times": 4, "salt": 1}}));
    expect_valid(1, &[both(5), write.clone(), checkpoint.clone(), write, checkpoint, restore, both(0)]);
}
