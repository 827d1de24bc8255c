//! Training goes on during faults that leave a majority working, and health names them. All times are simulated.

use serde_json::json;

use crate::support::{Run, history, step};

const SEED: u64 = 1;
const RESUMES_WITHIN_SECONDS: f64 = 5.0;

/// When the first event with these words happened.
fn time_of(events: &str, words: &str) -> f64 {
    let line =
        events.lines().find(|line| line.contains(words)).unwrap_or_else(|| panic!("{words}: {events}"));
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Pushes and trains under a fault of 20 s, with the default timers. Returns the events.
fn endure(fault: &str, target: &str) -> String {
    let push = step(0, json!({"write": {"table": "bulk", "change": "push", "times": 1, "salt": 1}}));
    let job = json!({"mode": "bsp", "partitions": false});
    let train = step(0, json!({"train": {"job": job, "plan": {"steps": 3}}}));
    let fault = json!({"fault": {"fault": fault, "target": target, "shard": 0, "millis": 20_000}});
    let health = step(0, json!("log-health"));
    let steps = [push.clone(), train.clone(), step(4, fault), push.clone(), train, push, health];
    let mut history = history(SEED, 3, 3, &steps);
    history["setup"]["server_args"] = json!(["--log-segment-bytes=1MiB"]);
    let mut run = Run::of(&history);
    run.expect_valid();
    let events = run.events(SEED);
    let since_fault = |words| time_of(&events, words) - time_of(&events, " 3 starts");
    assert!(since_fault(" 4 ends") < RESUMES_WITHIN_SECONDS, "{events}");
    assert!(since_fault(" 7 ends") < 19.0, "{events}");
    assert!(since_fault(" 6 ends") - since_fault(" 6 starts") < 1.0, "{events}");
    events
}

#[test]
fn a_leader_that_loses_large_messages_gives_way() {
    for target in ["leader", "meta-leader"] {
        let events = endure("mtu", target);
        assert!(events.contains("cannot exchange large messages with nodes"), "{events}");
    }
}

#[test]
fn clients_that_are_cut_from_a_leader_use_a_relay() {
    for target in ["leader", "meta-leader"] {
        let events = endure("cut-clients", target);
        assert!(events.contains("only through node"), "{events}");
    }
}

#[test]
fn steps_end_although_two_nodes_are_cut_from_each_other() {
    let events = endure("bridge", "meta-leader");
    assert!(events.contains("the link between nodes"), "{events}");
}
