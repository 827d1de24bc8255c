//! Jobs that lose their local state, and recover without an operator.

use serde_json::json;

use crate::support::{Run, history, step};

#[test]
fn jobs_recover_during_a_split_and_a_failover() {
    let recover = |spans, recovery, expires| {
        step(spans, json!({"unattended": {"recovery": recovery, "expires": expires}}))
    };
    let steps = [
        recover(1, "fenced-upload", false),
        step(0, json!({"split": {"shard": 0}})),
        recover(2, "cluster-schedule", true),
        recover(1, "restore-job", false),
        recover(1, "fenced-upload", false),
        step(0, json!({"fault": {"fault": "kill", "target": "meta-leader", "shard": 0, "millis": 500}})),
    ];
    let history = history(1, 3, 1, &steps);
    let mut run = Run::of(&history);
    let operations = json!({"unattended": 4, "split": 1, "fault": 1});
    assert_eq!(run.expect_valid()["operations"], operations);
    let events = run.events(1);
    for event in ["returned to model-000001", "returned to cluster-"] {
        assert!(events.contains(event), "{event}: {events}");
    }
}

#[test]
fn a_replaced_worker_cannot_write_directly() {
    let replace = step(1, json!({"unattended": {"recovery": "fenced-write", "expires": false}}));
    let steps = [replace.clone(), step(0, json!({"split": {"shard": 0}})), replace];
    assert_eq!(Run::of(&history(1, 3, 2, &steps)).expect_valid()["operations"]["unattended"], 2);
}

#[test]
fn runs_come_back_beside_a_split_and_a_failover() {
    let come_back = step(1, json!({"unattended": {"recovery": "come-back", "expires": false}}));
    let steps = [
        come_back.clone(),
        step(0, json!({"split": {"shard": 0}})),
        come_back,
        step(0, json!({"fault": {"fault": "kill", "target": "meta-leader", "shard": 0, "millis": 500}})),
    ];
    assert_eq!(Run::of(&history(1, 3, 2, &steps)).expect_valid()["operations"]["unattended"], 2);
}

#[test]
fn a_run_that_goes_back_undoes_no_write_of_another_client() {
    let write = |spans, delay: Option<u64>| {
        step(spans, json!({"unattended": {"recovery": {"other-writer": delay}, "expires": false}}))
    };
    let split = step(0, json!({"split": {"shard": 0}}));
    let steps = [write(0, None), write(0, Some(30)), write(0, Some(300)), write(1, None), split];
    let mut run = Run::of(&history(1, 3, 2, &steps));
    assert_eq!(run.expect_valid()["operations"]["unattended"], 4);
    let events = run.events(1);
    assert!(events.contains("has returned: false") && events.contains("has returned: true"), "{events}");
}

#[test]
fn a_rewind_finds_its_ancestor_through_promotions_beside_a_recovery_and_a_failover() {
    let beside =
        |spans, recovery| step(spans, json!({"unattended": {"recovery": recovery, "expires": false}}));
    let steps = [
        beside(2, "promotion"),
        beside(0, "come-back"),
        step(0, json!({"fault": {"fault": "kill", "target": "meta-leader", "shard": 0, "millis": 500}})),
    ];
    assert_eq!(Run::of(&history(1, 3, 2, &steps)).expect_valid()["operations"]["unattended"], 2);
}

#[test]
fn forgotten_rows_stay_away_beside_a_split_and_a_failover() {
    let forget = |spans, erases| {
        step(spans, json!({"unattended": {"recovery": {"forget": erases}, "expires": false}}))
    };
    let steps = [
        forget(2, true),
        step(0, json!({"split": {"shard": 0}})),
        forget(1, false),
        step(0, json!({"fault": {"fault": "kill", "target": "meta-leader", "shard": 0, "millis": 500}})),
    ];
    assert_eq!(Run::of(&history(1, 3, 2, &steps)).expect_valid()["operations"]["unattended"], 2);
}

#[test]
fn runs_are_forked_and_change_their_tables_beside_a_split_and_a_failover() {
    let beside =
        |spans, recovery| step(spans, json!({"unattended": {"recovery": recovery, "expires": false}}));
    let steps = [
        beside(2, json!("fork")),
        beside(1, json!({"new-stage": 1})),
        step(0, json!({"split": {"shard": 0}})),
        beside(2, json!("fork")),
        beside(1, json!({"new-stage": 2})),
        step(0, json!({"fault": {"fault": "kill", "target": "meta-leader", "shard": 0, "millis": 500}})),
    ];
    assert_eq!(Run::of(&history(1, 3, 2, &steps)).expect_valid()["operations"]["unattended"], 4);
}

#[test]
fn runs_are_rewound_and_lose_their_hosts_beside_a_split() {
    let recover = |span, recovery, expires| {
        step(span, json!({"unattended": {"recovery": recovery, "expires": expires}}))
    };
    let steps = [
        recover(1, "lose-host", true),
        step(0, json!({"split": {"shard": 0}})),
        recover(1, "rewind", false),
        recover(0, "lose-host", false),
    ];
    let mut run = Run::of(&history(1, 3, 1, &steps));
    assert_eq!(run.expect_valid()["operations"], json!({"unattended": 3, "split": 1}));
}

#[test]
fn runs_lose_their_hosts_beside_slow_frozen_and_draining_holders() {
    let lose_host = || step(1, json!({"unattended": {"recovery": "lose-host", "expires": false}}));
    let mut steps = Vec::new();
    for fault in ["slow", "pause"] {
        for target in ["leader", "follower"] {
            let fault = json!({"fault": fault, "target": target, "shard": 0, "millis": 2_000});
            steps.extend([lose_host(), step(0, json!({"fault": fault}))]);
        }
    }
    for node in 0..2 {
        steps.extend([lose_host(), step(0, json!({"drain": {"node": node}}))]);
    }
    let mut run = Run::of(&history(1, 5, 1, &steps));
    assert_eq!(run.expect_valid()["operations"], json!({"unattended": 6, "fault": 4, "drain": 2}));
    let events = run.events(1);
    assert!(!events.contains("not judged"), "{events}");
}

#[test]
fn seats_pass_to_spares_and_nobody_loses_one_to_a_failover() {
    let launch = || step(1, json!({"unattended": {"recovery": "launch", "expires": false}}));
    let mut steps = Vec::new();
    // Each lasts longer than a host's lease.
    for fault in ["kill", "pause"] {
        let fault = json!({"fault": fault, "target": "meta-leader", "shard": 0, "millis": 6_000});
        steps.extend([launch(), step(0, json!({"fault": fault}))]);
    }
    let mut run = Run::of(&history(1, 3, 1, &steps));
    assert_eq!(run.expect_valid()["operations"], json!({"unattended": 2, "fault": 2}));
}

#[test]
fn tables_follow_rewinds_their_undoing_replays_and_prunes() {
    let go_back =
        |seed: u64| step(1, json!({"unattended": {"recovery": {"go-back": seed}, "expires": false}}));
    // Seed 1 prunes after a rewind, 13 undoes a rewind of a table that was only read, and 3 meets a gap in the archive.
    let steps = [go_back(1), go_back(13), step(0, json!({"split": {"shard": 0}})), go_back(3)];
    let mut history = history(1, 3, 1, &steps);
    history["setup"]["archive"] = true.into();
    assert_eq!(Run::of(&history).expect_valid()["operations"], json!({"unattended": 3, "split": 1}));
}
