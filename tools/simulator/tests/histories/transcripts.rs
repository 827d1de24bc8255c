//! Each protocol goes through the phases that the header of its module shows.

use evershard_formats::golden::package;
use serde_json::{Value, json};

use crate::support::{Run, history, step};

fn expect_transcript(module: &str, operation: Value) {
    let path = package(env!("CARGO_MANIFEST_DIR")).join("../../src/control").join(module);
    let source = std::fs::read_to_string(path).unwrap();
    let header = source.lines().filter_map(|line| line.strip_prefix("//! "));
    let shown: Vec<&str> =
        header.skip_while(|line| *line != "```text").skip(1).take_while(|line| *line != "```").collect();
    let (protocol, _) = shown[0].split_once(' ').unwrap();

    let mut run = Run::of(&history(1, 3, 2, &[step(0, operation)]));
    run.command.env("EVERSHARD_LOG", "evershard_server::control::phases=debug");
    run.expect_valid();
    let logs = run.logs(1);
    let phases = logs.lines().filter_map(|line| Some(line.split_once("control::phases: ")?.1));
    let phases = Vec::from_iter(phases.filter(|phase| phase.starts_with(protocol)));
    // The closing check of every history restores tables too.
    assert_eq!(phases, shown.repeat((phases.len() / shown.len()).max(1)));
}

#[test]
fn a_restore() {
    expect_transcript("backup/restore/cluster.rs", json!({"restore": {"checkpoint": 0, "shards": 0}}));
}

#[test]
fn a_table_restore() {
    expect_transcript(
        "backup/restore/some_tables.rs",
        json!({"restore-table": {"checkpoint": 0, "table": 0}}),
    );
}

#[test]
fn a_split() {
    expect_transcript("placement/splitter/attempt.rs", json!({"split": {"shard": 0}}));
}

#[test]
fn a_step() {
    expect_transcript("job/step_round.rs", json!({"namespace-train": {"namespace": 0, "steps": 1}}));
}
