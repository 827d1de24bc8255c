//! `evershard-chaos`, as operators run it: clusters that hold, one to which somebody pushes behind its clients' backs, and some with known
//! bugs.
//!
//! Not here: runs that come to no cluster (`tools/chaos/tests/no_report.rs`).

use std::path::Path;
use std::process::{Output, Stdio};

use serde_json::Value;
use tokio::process::Command;

use crate::dev_cluster::{BLESS, Dev};
use crate::support::binaries::{chaos_binary, ctl_binary, server_binary};
use crate::support::eventually;
use crate::support::trainer::Trainer;

/// Flags of servers: no election happens only because the machine is busy. After each round the tool watches terms stand still for three times the
/// longest.
pub(crate) const ELECTIONS: [&str; 7] =
    ["--", "--heartbeat-ms", "80", "--election-min-ms", "400", "--election-max-ms", "800"];

/// A run that ends with the test. It is given more time for everything than any machine needs.
pub(crate) fn chaos(out: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(chaos_binary());
    command
        .args(["run", "--evershard"])
        .arg(server_binary())
        .args(["--output", "json", "--out"])
        .arg(out)
        .args(["--converge-seconds", "120", "--leader-seconds", "60", "--push-seconds", "60"])
        .args(words)
        .env_remove(BLESS)
        .kill_on_drop(true);
    command
}

/// What it says in the end.
pub(crate) fn report(output: &Output) -> Value {
    let talk = String::from_utf8_lossy(&output.stderr);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}; it said:\n{talk}"))
}

/// Lets it break a cluster of its own, and gives its report, which has this verdict.
pub(crate) async fn ends(out: &Path, run: &[&str], verdict: &str) -> Value {
    ends_with(&ELECTIONS, out, run, verdict).await
}

/// The same with other flags of servers.
pub(crate) async fn ends_with(flags: &[&str], out: &Path, run: &[&str], verdict: &str) -> Value {
    let output = chaos(out, &[run, flags].concat()).output().await.unwrap();
    let report = report(&output);
    for promise in ["sums", "reads", "order", "staleness", "replicas"] {
        assert_ne!(report["promises"][promise]["verdict"], "invalid", "{report:#}");
    }
    assert_eq!(report["verdict"], verdict, "{:#}", report["promises"]);
    let code = match verdict {
        "valid" => 0,
        "invalid" => 1,
        _ => 3,
    };
    assert_eq!(output.status.code(), Some(code));
    report
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_killed_and_cut_apart_is_valid() {
    let out = tempfile::tempdir().unwrap();
    let faults = ["--faults", "kill,partition", "--require", "kill=1,partition=1", "--minutes", "0.1"];
    let rest = ["--seed", "7", "--shards", "2", "--clients", "2"];
    let report = ends(out.path(), &[&faults[..], &rest].concat(), "valid").await;
    assert!(report["clients"]["pushes"].as_u64().unwrap() > 0);
    assert!(report["coverage"]["partition"]["happened"].as_u64().unwrap() > 0);
    let order = &report["promises"]["order"];
    assert_eq!(order["verdict"], "valid", "{order:#}");
    assert!(order["held"].as_u64().unwrap() > 0, "no operation on a register was judged");
    for file in ["report.txt", "report.json", "timeline.svg"] {
        assert!(out.path().join(file).is_file(), "{file}");
    }
    assert_eq!(std::fs::read_dir(out.path()).unwrap().count(), 3, "the servers' data are gone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_push_that_no_client_made_makes_a_run_invalid() {
    let dev = Dev::small();
    let endpoints = dev.path().join("endpoints");
    let out = tempfile::tempdir().unwrap();
    let words = ["--against", endpoints.to_str().unwrap(), "--faults", "pause", "--minutes", "0.15"];
    let mut command = chaos(out.path(), &words);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = command.spawn().unwrap();

    let trainer = Trainer::connect(&dev.endpoints()).await;
    let name = eventually("the tool's table", || async {
        let tables = trainer.client.routing().await.map_err(|error| error.to_string())?.tables;
        let mut names = tables.into_iter().filter_map(|table| Some(table.definition?.name));
        names.find(|name| name.starts_with("chaos-")).ok_or_else(|| "not there".to_owned())
    })
    .await;
    let table = trainer.table(&name).await;
    table.push(&[0], &vec![1.0; table.table.dim()]).await.unwrap();

    let output = running.wait_with_output().await.unwrap();
    let report = report(&output);
    assert_eq!(report["verdict"], "invalid", "{:#}", report["promises"]);
    assert_eq!(report["promises"]["sums"]["verdict"], "invalid", "{:#}", report["promises"]);
    assert_eq!(output.status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_fell_behind_is_sent_a_snapshot_and_that_is_counted() {
    let out = tempfile::tempdir().unwrap();
    let run = ["--faults", "fall-behind", "--minutes", "0.02", "--shards", "2", "--clients", "2"];
    let report = ends(out.path(), &run, "valid").await;
    assert!(report["coverage"]["fall-behind"]["happened"].as_u64().unwrap() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_happened_too_seldom_leaves_the_verdict_open() {
    let out = tempfile::tempdir().unwrap();
    let run = ["--faults", "pause", "--require", "pause=999", "--minutes", "0.02", "--shards", "2"];
    let report = ends(out.path(), &run, "unknown").await;
    assert_eq!(report["promises"]["coverage"]["verdict"], "unknown", "{:#}", report["promises"]);
    assert_eq!(report["promises"]["sums"]["verdict"], "valid", "{:#}", report["promises"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_training_counts_when_it_ends_well_and_makes_a_run_invalid_when_not() {
    // It needs the cluster, by whatever the tool says of it, and ends with 0 as long as one node answers.
    let status = format!("{} --timeout 60 status", ctl_binary().display());
    for (command, verdict) in [(status.as_str(), "valid"), ("sh -c 'echo it diverged; exit 4'", "invalid")] {
        let out = tempfile::tempdir().unwrap();
        let run = ["--train", command, "--faults", "pause", "--minutes", "0.02", "--shards", "2"];
        let report = ends(out.path(), &run, verdict).await;
        let (promise, trainings) = (&report["promises"]["training"], &report["trainings"]);
        assert_eq!(promise["verdict"], verdict, "{promise:#}");
        assert_eq!(trainings["completed"], promise["held"]);
        if verdict == "valid" {
            assert_ne!(trainings["latest"][0]["said"], "", "{trainings:#}");
        } else {
            let broken = promise["broken"][0].as_str().unwrap();
            assert!(broken.contains("exit status: 4") && broken.ends_with("it diverged"), "{broken}");
        }
    }
}

/// Servers with a known bug (`common/mutants/src/lib.rs`) must be found out. A run ends with the first broken promise; it may take a minute.
#[cfg(feature = "failpoints")]
async fn finds(mutant: &str, fault: &str) {
    let out = tempfile::tempdir().unwrap();
    let run = ["--faults", fault, "--minutes", "1", "--seed", "5", "--shards", "2"];
    // There is something flushed when the first fault comes, and something that is not.
    let words = [&run[..], &ELECTIONS, &["--flush-interval-ms", "50"]].concat();
    let mut command = chaos(out.path(), &words);
    let output = command.env("EVERSHARD_MUTANT", mutant).output().await.unwrap();
    let report = report(&output);
    let promises = &report["promises"];
    assert_eq!(report["verdict"], "invalid", "{promises:#}");
    assert_eq!(output.status.code(), Some(1));
    let is_about_rows =
        ["sums", "reads", "replicas"].iter().any(|name| promises[name]["verdict"] == "invalid");
    assert!(is_about_rows, "another promise was broken: {promises:#}");
}

#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_apply_a_push_twice_are_found_out() {
    finds("no-dedup", "drop-replies").await;
}

#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_forget_their_sessions_are_found_out() {
    finds("sessions-left-out", "kill-all").await;
}
