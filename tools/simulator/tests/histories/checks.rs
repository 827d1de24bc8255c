//! Small histories that reach the faults of the mutants in `scripts/mutants.sh`.

use serde_json::{Value, json};

use crate::support::{Run, history, step};

/// This seed has many long delays.
const SEED: u64 = 2;

fn expect_valid(shards: u32, steps: &[Value]) {
    Run::of(&history(SEED, 3, shards, steps)).expect_valid();
}

/// For faults that only some schedules reach. Any change to the servers shifts the schedule of a seed.
fn expect_valid_in_several_schedules(shards: u32, steps: &[Value]) {
    let schedules = std::env::var("EVERSHARD_TEST_SCHEDULES").map_or(1, |count| count.parse().unwrap());
    for seed in 1..=schedules {
        println!("seed {seed}");
        Run::of(&history(seed, 3, shards, steps)).expect_valid();
    }
}

fn checkpoint(namespace: u32, count: u32) -> Value {
    step(0, json!({"namespace-checkpoint": {"namespace": namespace, "count": count}}))
}

fn train(spans: usize, is_wide: bool, is_slow: bool) -> Value {
    let style = json!({"is_wide": is_wide, "is_scheduled": false, "is_slow": is_slow});
    step(spans, json!({"namespace-train": {"namespace": 0, "steps": 1, "style": style}}))
}

#[test]
fn rows_are_linearizable_across_restores() {
    expect_valid_in_several_schedules(2, &vec![step(0, json!({"race": {"tables": 1}})); 8]);
}

#[test]
fn a_checkpoint_holds_no_gradient_of_another_namespace() {
    let round = [train(2, true, false), checkpoint(1, 1), checkpoint(1, 1)];
    expect_valid(1, &[&[checkpoint(1, 1)][..], &round, &round].concat());
}

#[test]
fn a_checkpoint_is_whole_beside_copied_ones() {
    expect_valid(1, &[step(0, json!({"namespace-copy": {"namespace": 0}})), checkpoint(1, 1)]);
}

#[test]
fn concurrent_checkpoints_wait_their_turn() {
    expect_valid(3, &vec![checkpoint(0, 6); 4]);
}

#[test]
fn an_accepted_step_ends_under_a_new_leader() {
    let quota = step(2, json!({"namespace-quota": {"namespace": 0}}));
    let kill = json!({"fault": {"fault": "kill", "target": "leader", "shard": 0, "millis": 800}});
    expect_valid(1, &[train(2, false, true), quota, step(0, kill), step(0, json!("await-health"))]);
}

#[test]
fn a_recovered_cluster_serves_every_table_that_it_lists() {
    let loss = step(1, json!({"unsafe-recover": {"survivor": 1, "lags": true}}));
    expect_valid_in_several_schedules(2, &[loss, step(0, json!({"create-tables": {"count": 2}}))]);
}

#[test]
fn cancelled_pushes_leave_no_session() {
    expect_valid(1, &[step(0, json!({"cancel-pushes": {"namespace": 0}}))]);
}

#[test]
fn quotas_hold_through_every_node() {
    expect_valid(1, &[step(0, json!("probe-quotas"))]);
}

#[test]
fn a_copy_follows_across_a_split_and_a_merge() {
    let write =
        |table, change| step(0, json!({"write": {"table": table, "change": change, "times": 2, "salt": 1}}));
    let follow = |rounds: u32| step(0, json!({"follow": {"rounds": rounds}}));
    let split = step(0, json!({"split": {"shard": 0}}));
    let before = [write("bulk", "push"), write("momentum", "push"), follow(1)];
    expect_valid(1, &[&before[..], &[write("momentum", "remove"), split, follow(18)]].concat());
}

#[test]
fn checkpoints_and_prunes_outlast_a_failing_target() {
    let fault = |one_in: u32| step(4, json!({"target-fault": {"one_in": one_in, "millis": 1500}}));
    let (prune, style) = (
        step(0, json!({"prune": {"keep": 2}})),
        json!({"is_wide": false, "is_scheduled": true, "is_slow": false}),
    );
    let schedule = step(2, json!({"namespace-train": {"namespace": 0, "steps": 4, "style": style}}));
    let follow = step(0, json!({"follow": {"rounds": 3}}));
    let round = |one_in| [fault(one_in), schedule.clone(), follow.clone(), prune.clone(), prune.clone()];
    expect_valid(2, &[round(40), round(10), round(1)].concat());
}

#[test]
fn events_count_once_while_partitions_move() {
    let job = json!({"mode": "bsp", "partitions": true, "stream": true});
    let train = |plan| step(0, json!({"train": {"job": job, "plan": plan}}));
    let death = json!({"death": {"point": "in-tick", "rank": 1, "after_ms": 0, "replace_after_ms": 7000}});
    expect_valid(
        1,
        &[train(json!({"steps": 6})), train(death), train(json!({"resize": 0})), train(json!({"steps": 6}))],
    );
}

#[test]
fn a_late_seek_does_not_undo_a_later_one() {
    expect_valid(1, &[step(0, json!({"seek": {"salt": 1, "is_delayed": true}}))]);
}

#[test]
fn limits_hold_to_the_byte() {
    let edges = ["dim", "message-rows", "table-name", "top-k", "cursor", "partition-name"];
    let probes =
        |excess: i32| edges.map(|edge| step(0, json!({"near-limit": {"edge": edge, "excess": excess}})));
    let history = history(SEED, 3, 1, &[probes(0), probes(1)].concat());
    assert_eq!(Run::of(&history).expect_valid()["operations"]["near-limit"], 12);
}

#[test]
fn early_rows_are_those_that_the_step_commits() {
    let job = json!({"mode": "bsp", "partitions": false});
    let kill = json!({"fault": {"fault": "kill", "target": "leader", "shard": 0, "millis": 800}});
    let train = step(2, json!({"train": {"job": job, "plan": {"steps": 12}}}));
    let mut history = history(SEED, 3, 1, &[train, step(0, json!({"split": {"shard": 0}})), step(0, kill)]);
    history["setup"]["waits_for_dead_workers"] = json!(true);
    let mut run = Run::of(&history);
    run.expect_valid();
    assert!(run.events(SEED).contains("early rows of job-bsp-cursors"));
}
