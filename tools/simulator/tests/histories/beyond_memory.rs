//! Histories on servers with 16 KiB for rows, direct reads and slow scans.

use serde_json::{Value, json};

use crate::support::{Run, history, step};

fn scarce(seed: u64, nodes: u64, steps: &[Value]) -> Value {
    let mut history = history(seed, nodes, 1, steps);
    history["setup"]["replicas"] = json!(nodes);
    history["setup"]["scarcity"] =
        json!({"memory_bytes": 16 << 10, "waits_for_flushes": false, "eviction_pause_ms": 20});
    history
}

fn write_bulk(times: u64) -> Value {
    step(0, json!({"write": {"table": "bulk", "change": "push", "times": times, "salt": 1}}))
}

#[test]
fn sizes_are_exact_and_only_the_rule_in_force_evicts() {
    for seed in 1..=2 {
        println!("seed {seed}");
        let change =
            |salt: u64| step(0, json!({"change-rules": {"table": "max-rows", "times": 10, "salt": salt}}));
        Run::of(&scarce(seed, 1, &[write_bulk(1), change(seed), change(seed + 10)])).expect_valid();
    }
}

#[test]
fn a_rebuilt_replica_answers_with_all_older_rows() {
    let wipe = step(0, json!({"wipe": {"node": 1, "is_read": true}}));
    let mut history = scarce(1, 3, &[write_bulk(12), wipe, step(0, json!({"read-any": {"node": 1}}))]);
    // The replica is rebuilt from the log, which it receives faster than it can apply it.
    history["setup"]["scarcity"]["waits_for_flushes"] = json!(true);
    let flags = history["setup"]["server_args"].as_array_mut().unwrap();
    flags.retain(|flag| !flag.as_str().unwrap().starts_with("--log-retain-bytes"));
    Run::of(&history).expect_valid();
}

#[test]
fn a_corrupt_block_and_a_new_disk_cost_no_shard_its_majority() {
    for node in 0..3 {
        let corrupt = step(1, json!({"corrupt-block": {"node": node, "wipes_another": true}}));
        let mut history = scarce(1, 3, &[write_bulk(2), corrupt, write_bulk(1)]);
        history["setup"]["scarcity"]["waits_for_flushes"] = json!(true);
        let mut run = Run::of(&history);
        run.expect_valid();
        assert!(run.logs(1).contains("votes until its group can spare it"), "{}", run.events(1));
    }
}
