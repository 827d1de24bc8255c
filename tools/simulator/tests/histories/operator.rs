//! One short history for each action of the operator. `scripts/mutants.sh` names the faults that they reach.

use serde_json::{Value, json};

use crate::support::{Run, history, step};

fn expect_valid(nodes: u64, action: &Value) {
    let write = step(0, json!({"write": {"table": "bulk", "change": "push", "times": 1, "salt": 1}}));
    let mut history = history(1, nodes, 1, &[write, step(0, json!({"operator": action}))]);
    history["setup"]["replicas"] = nodes.into();
    assert_eq!(Run::of(&history).expect_valid()["operations"]["operator"], 1, "the action was skipped");
}

#[test]
fn copies_of_running_servers_are_refused() {
    expect_valid(1, &json!({"copy-nodes": {}}));
}

#[test]
fn a_clone_has_the_rows_and_leaves_its_original_alone() {
    expect_valid(3, &json!("clone-cluster"));
}

#[test]
fn a_rolled_back_disk_does_not_vote() {
    expect_valid(3, &json!({"roll-back-one": {"node": 0, "restarts": true}}));
}

#[test]
fn a_volume_that_returns_during_its_repair_ends_the_repair() {
    expect_valid(3, &json!({"return-volume": {"node": 2, "after_ms": 0}}));
}

#[test]
fn a_frozen_server_exits_although_its_replacement_is_down() {
    expect_valid(3, &json!({"replace-frozen": {"node": 2, "is_down": true}}));
}

#[test]
fn a_second_history_is_refused_through_a_crash_loop() {
    expect_valid(3, &json!({"two-histories": {"starts": 66}}));
}

#[test]
fn a_refusal_survives_a_crash_of_its_witness() {
    expect_valid(3, &json!({"two-histories": {"starts": 0}}));
}

#[test]
fn an_old_client_does_not_reach_a_new_cluster() {
    expect_valid(1, &json!("redeploy"));
}

#[test]
fn backups_do_not_join_the_histories_of_a_rollback() {
    expect_valid(1, &json!({"roll-back-all": {"saves": true}}));
}

#[test]
fn a_job_keeps_the_checkpoints_of_its_namesake() {
    expect_valid(1, &json!("reuse-name"));
}

#[test]
fn a_drill_leaves_the_original_checkpoints_alone() {
    expect_valid(1, &json!("drill"));
}

#[test]
fn a_restored_schedule_continues_only_once_it_is_set_again() {
    expect_valid(1, &json!("take-over"));
    expect_valid(1, &json!("take-over-stopped"));
}

#[test]
fn two_models_at_one_target_stay_apart() {
    expect_valid(1, &json!("share-target"));
}

#[test]
fn an_idle_copy_leaves_the_schedule_to_its_original() {
    expect_valid(1, &json!({"idle-copy": {"outage_seconds": 40}}));
}

#[test]
fn a_schedule_by_time_makes_its_first_checkpoint_through_restarts() {
    expect_valid(1, &json!({"live-schedule": {"is_hourly": true}}));
}

#[test]
fn checkpoints_keep_their_order_when_the_clock_steps() {
    expect_valid(1, &json!({"step-clock": {"seconds": 3600}}));
}

#[test]
fn a_replay_after_a_rollback_follows_the_new_history() {
    let write = |times: u64| {
        step(0, json!({"write": {"table": "plain", "change": "push", "times": times, "salt": times}}))
    };
    let rollback = step(2, json!({"operator": {"roll-back-all": {"saves": false}}}));
    let checkpoint = step(0, json!({"checkpoint": {"base": false}}));
    let replay = step(0, json!({"replay": {"checkpoint": 0, "until": {"percent": 100}}}));
    let mut history = history(
        1,
        1,
        1,
        &[write(1), checkpoint.clone(), rollback, write(12), replay.clone(), checkpoint, write(2), replay],
    );
    (history["setup"]["replicas"], history["setup"]["archive"]) = (1.into(), true.into());
    assert_eq!(Run::of(&history).expect_valid()["operations"]["replay"], 2);
}
