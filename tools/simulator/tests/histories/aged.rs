//! A history that starts from an aged cluster.

use serde_json::json;

use crate::support::{Run, history, step};

#[test]
fn counters_pass_their_limits_through_a_split_a_replay_and_a_restore() {
    let push = |table| step(0, json!({"write": {"table": table, "change": "push", "times": 4, "salt": 1}}));
    let job = json!({"mode": "bsp", "partitions": false});
    let train = step(0, json!({"train": {"job": job, "plan": {"steps": 3}}}));
    let steps = [
        step(3, json!({"split": {"shard": 0}})),
        push("half"),
        push("momentum"),
        push("steps-to-live"),
        train.clone(),
        step(0, json!({"replay": {"checkpoint": 0, "until": {"steps-back": 0}}})),
        step(0, json!({"restore": {"checkpoint": 0, "shards": 1}})),
        train,
    ];
    let mut history = history(1, 3, 1, &steps);
    history["setup"]["archive"] = json!(true);
    history["setup"]["server_args"].as_array_mut().unwrap().push(json!("--archive-interval-ms=300"));
    history["setup"]["age"] =
        json!({"clock": u32::MAX - 1, "stopped_jobs": 10, "stream_files": 100, "checkpoints": 10});
    let mut run = Run::of(&history);
    let operations = json!({"split": 1, "write": 3, "train": 2, "replay": 1, "restore": 1});
    assert_eq!(run.expect_valid()["operations"], operations);
    let events = run.events(1);
    assert!(events.contains(r#"step Some(("job-bsp-cursors", 4294967297))"#), "{events}");
}
