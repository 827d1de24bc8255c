//! Servers are killed at each step of a split, a move, a drain, a restore, a checkpoint, a BSP step and a span's commit, under load.

use evershard_chaos::explore::simulation::crash_points;
use serde_json::json;

use crate::support::{Run, history, step};

const NODES: u64 = 4;

/// The server that reaches the point, and one of the others in turn. `make chaos` kills each.
fn victims(point: usize) -> Vec<u64> {
    if std::env::var_os("EVERSHARD_TEST_ALL_VICTIMS").is_some() {
        (0..NODES).collect()
    } else {
        vec![0, 1 + point as u64 % (NODES - 1)]
    }
}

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
        let victims = victims(point);
        for victim in &victims {
            steps.extend([
                step(1, load.clone()),
                step(0, json!({"crash": {"point": point, "victim": victim}})),
            ]);
        }
        eprintln!("point {point}: {name}");
        let report = Run::of(&history(1, NODES, 1, &steps)).expect_valid();
        // An earlier crash can leave the next operation with nothing to do.
        let crashes = report["operations"]["crash"].as_u64().unwrap_or(0);
        assert!(crashes >= victims.len() as u64 / 2, "{name} was reached {crashes} times");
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

#[test]
fn a_power_cut_loses_only_what_was_not_acknowledged() {
    let write = step(0, json!({"write": {"table": "plain", "change": "push", "times": 1, "salt": 1}}));
    let cut = |server: Option<u32>| step(0, json!({"power-cut": {"server": server}}));
    let mut run = Run::of(&history(1, 3, 1, &[write, cut(None), cut(Some(0)), cut(None)]));
    run.expect_valid();
    let events = run.events(1);
    let losses =
        events.lines().filter_map(|line| line.split_once("loses its power and ")?.1.split(' ').next());
    let losses = Vec::from_iter(losses.map(|count| count.parse::<u32>().unwrap()));
    assert_eq!(losses.len(), 7, "{events}");
    assert!(losses.iter().sum::<u32>() > 0, "{events}");
}
