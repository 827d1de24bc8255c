//! Builds histories, and runs them with `evershard-chaos explore --simulate`.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

/// A step that stays in progress during the next `spans`.
pub(crate) fn step(spans: usize, operation: Value) -> Value {
    let kind = operation.as_str().or_else(|| Some(operation.as_object()?.keys().next()?));
    json!({"kind": kind.unwrap(), "spans": spans, "operation": operation})
}

/// A history on `nodes` servers with three replicas, whose new replicas need snapshots.
pub(crate) fn history(seed: u64, nodes: u64, shards: u32, steps: &[Value]) -> Value {
    let server_args = [
        "--heartbeat-ms=100",
        "--election-min-ms=600",
        "--election-max-ms=1200",
        "--log-segment-bytes=1MiB",
        "--log-retain-bytes=64KiB",
        "--flush-interval-ms=300",
        "--auto-balance=false",
    ];
    let setup = json!({
        "nodes": nodes, "shards": shards, "replicas": 3, "server_args": server_args, "archive": false,
        "replace_after_seconds": 300, "bulk_rows": 128, "workers": 2, "lease_seconds": 6,
        "waits_for_dead_workers": false, "is_compact": true,
    });
    json!({"seed": seed, "setup": setup, "steps": steps})
}

/// One call of `explore`.
pub(crate) struct Run {
    pub(crate) command: Command,
    out: TempDir,
}

impl Run {
    pub(crate) fn new(arguments: &[&str]) -> Self {
        assert!(fail::has_failpoints(), "build with --workspace --features evershard/failpoints");
        let (simulator, out) =
            (Path::new(env!("CARGO_BIN_EXE_evershard-simulator")), tempfile::tempdir().unwrap());
        let mut command = Command::new(simulator.with_file_name("evershard-chaos"));
        command.args(["explore", "--simulate", "--shorten-seconds=0", "--output=json"]).args(arguments);
        command.arg("--evershard").arg(simulator.with_file_name("evershard")).arg("--out").arg(out.path());
        Run { command, out }
    }

    pub(crate) fn of(history: &Value) -> Self {
        let mut run = Run::new(&["--keep"]);
        let file = run.out.path().join("given.json");
        std::fs::write(&file, history.to_string()).unwrap();
        run.command.arg("--history").arg(file);
        run
    }

    /// Returns the report, after checking that it has no finding.
    pub(crate) fn expect_valid(&mut self) -> Value {
        let output = self.command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// The log of the steps of the history with this seed.
    pub(crate) fn events(&self, seed: u64) -> String {
        std::fs::read_to_string(self.out.path().join(format!("seed-{seed}/run/events.log"))).unwrap()
    }

    /// What the first three servers logged in the history with this seed.
    pub(crate) fn logs(&self, seed: u64) -> String {
        let log = |node| self.out.path().join(format!("seed-{seed}/run/node-{node}/log"));
        (1..=3).map(|node| std::fs::read_to_string(log(node)).unwrap()).collect()
    }
}
