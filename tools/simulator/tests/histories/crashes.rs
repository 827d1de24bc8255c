//! Each server is killed at each step of a split, a move, a drain, a restore, a checkpoint and a BSP step, under load.

use evershard_chaos::explore::simulation::crash_points;
use serde_json::json;

use crate::support::{Run, history, step};

const NODES: u64 = 4;

/// Runs every other crash point, from `first`.
fn crash_at_points(first: usize) {
    for (point, name) in crash_points().enumerate().skip(first).step_by(2) {
        let load = if name.starts_with("some_tables") {
            json!({"namespace-use": {"namespace": 0, "with_plain": true}})
        } else {
            json!({"write": {"table": "momentum", "change": "push", "times": 1, "salt": 1}})
        };
        let mut steps =
            vec![step(0, json!({"write": {"table": "bulk", "change": "push", "times": 1, "salt": 1}}))];
        for victim in 0..NODES {
            steps.extend([
                step(1, load.clone()),
                step(0, json!({"crash": {"point": point, "victim": victim}})),
            ]);
        }
        eprintln!("point {point}: {name}");
        let report = Run::of(&history(1, NODES, 1, &steps)).expect_valid();
        // An earlier crash can leave the next operation with nothing to do.
        let crashes = report["operations"]["crash"].as_u64().unwrap_or(0);
        assert!(crashes >= NODES / 2, "{name} was reached {crashes} times");
    }
}

#[test]
fn operations_survive_crashes_at_even_points() {
    crash_at_points(0);
}

#[test]
fn operations_survive_crashes_at_odd_points() {
    crash_at_points(1);
}
