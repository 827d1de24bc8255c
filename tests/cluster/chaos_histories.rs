//! `evershard-chaos explore`: short generated histories match the model, and a known bug is found and shortened.

use std::path::Path;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::chaos_tool::report;
use crate::dev_cluster::BLESS;
use crate::support::binaries::{chaos_binary, ctl_binary, server_binary};

fn explore(out: &Path) -> Command {
    assert!(ctl_binary().exists());
    let mut command = Command::new(chaos_binary());
    command
        .args(["explore", "--evershard"])
        .arg(server_binary())
        .args(["--output", "json", "--out"])
        .arg(out)
        .args(["--heal-seconds", "180"])
        .env_remove(BLESS)
        .kill_on_drop(true);
    command
}

#[tokio::test]
async fn seeded_histories_match_the_model() {
    let out = tempfile::tempdir().unwrap();
    // These two have a split, a move, a table restore, workers that die and a wiped disk.
    let words = ["--seed", "470", "--histories", "2", "--steps", "8", "--no-bias", "--shorten-seconds", "0"];
    let output = explore(out.path()).args(words).args(["--without", "race"]).output().await.unwrap();
    let report = report(&output);
    assert_eq!(report["verdict"], "valid", "{:#} {:#}", report["findings"], report["errors"]);
    assert_eq!((output.status.code(), &report["histories"]), (Some(0), &json!(2)));
    assert!(report["comparisons"].as_u64().unwrap() > 20);
    let pairs = &report["pairs"];
    let count = |name: &str| pairs[name].as_array().unwrap().len() as u64;
    assert!(count("overlapped") > 0 && count("followed") > 0);
    assert!((1..pairs["total"].as_u64().unwrap()).contains(&count("uncovered")));
}

#[cfg(feature = "failpoints")]
#[tokio::test]
async fn a_push_applied_twice_is_found_and_its_history_shortened() {
    let step = |kind: &str, spans: u32, operation: Value| json!({"kind": kind, "spans": spans, "operation": operation});
    let write = json!({"write": {"table": "plain", "change": "add", "times": 1, "salt": 1}});
    let fault = json!({"fault": {"fault": "drop-replies", "target": "leader", "shard": 0, "millis": 4000}});
    let history = json!({
        "seed": 1,
        "setup": {
            "nodes": 1, "shards": 1, "replicas": 1, "server_args": [], "archive": false, "replace_after_seconds": 300,
            "bulk_rows": 1, "workers": 1, "lease_seconds": 10, "waits_for_dead_workers": false,
        },
        "steps": [
            step("write", 0, write.clone()),
            step("lost-calls", 1, fault),
            step("write", 0, write),
            step("checkpoint", 0, json!({"checkpoint": {"base": false}})),
        ],
    });
    let out = tempfile::tempdir().unwrap();
    let file = out.path().join("given.json");
    std::fs::write(&file, history.to_string()).unwrap();
    let mut command = explore(out.path());
    let output =
        command.arg("--history").arg(&file).env("EVERSHARD_MUTANT", "no-dedup").output().await.unwrap();
    let finding = &report(&output)["findings"][0];
    assert_eq!(output.status.code(), Some(1));
    assert_eq!((&finding["promise"], &finding["subject"]), (&json!("reads"), &json!("plain")), "{finding:#}");
    let saved: Value =
        serde_json::from_slice(&std::fs::read(finding["file"].as_str().unwrap()).unwrap()).unwrap();
    let kinds: Vec<&Value> = saved["steps"].as_array().unwrap().iter().map(|step| &step["kind"]).collect();
    assert!(kinds.contains(&&json!("lost-calls")) && !kinds.contains(&&json!("checkpoint")), "{kinds:?}");
}
