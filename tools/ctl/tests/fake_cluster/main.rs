//! The whole program against a node that answers from a script: exit codes, stdout, and the JSON that scripts rely on.
//!
//! Not here: a real cluster (`tests/cluster` of the workspace).

mod contexts;
mod doors;
mod exit_codes;
mod fake_node;
mod namespaces;
mod placement;
mod shapes;

use std::process::{Command, Output};

use serde_json::Value;

use fake_node::{Catalog, dead, fake, fake_with};

/// Without what the shell of whoever runs the tests says of clusters.
fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_evershardctl"));
    for variable in ["CONFIG", "CONTEXT", "ENDPOINTS", "NAMESPACE", "OUTPUT", "TIMEOUT"] {
        command.env_remove(format!("EVERSHARD_{variable}"));
    }
    command.env("XDG_CONFIG_HOME", "/nowhere");
    command
}

async fn run(mut command: Command) -> Output {
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn ctl(endpoints: &str, args: &[&str]) -> Output {
    let mut command = program();
    command.args(["--endpoints", endpoints]).args(args);
    run(command).await
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_stable_shape_and_shows_dead_nodes() {
    let node = fake(true, true).await;
    let output = ctl(&node, &["status", "--output", "json"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let status = json(&output);
    assert_eq!(status["cluster"]["id"], "c-1");
    assert_eq!(status["cluster"]["version"], "0.1.0");
    assert_eq!(status["cluster"]["cluster_version"], 15);
    assert_eq!(status["nodes"][0]["state"], "up");
    assert_eq!(status["nodes"][1]["state"], "down");
    let shard = &status["shards"][0];
    assert_eq!(shard["range_start"], 0);
    assert_eq!(shard["range_end"], u64::MAX);
    assert_eq!((&shard["leader"], &shard["term"]), (&Value::from(1), &Value::from(5)));
    let replica = &shard["replicas"][0];
    for (field, value) in
        [("node", 1), ("last_index", 9), ("committed", 8), ("applied", 8), ("flushed", 6), ("purged", 4)]
    {
        assert_eq!(replica[field], value, "{field}");
    }
    assert_eq!((&replica["role"], &replica["digest"]), (&Value::from("leader"), &Value::from("00ff")));
    assert_eq!(shard["replicas"][1]["role"], "unreachable");
    assert_eq!(shard["replicas"][1]["applied"], Value::Null);
    let table = &status["tables"][0];
    assert_eq!((&table["name"], &table["kind"]), (&Value::from("items"), &Value::from("sparse")));
    assert_eq!((&table["dim"], &table["rows"]), (&Value::from(4), &Value::from(100)));
    assert_eq!((&status["jobs"][0]["name"], &status["jobs"][0]["slowest"]), (&"ml".into(), &7.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_has_a_higher_attempt_number() {
    let output = ctl(&fake(true, true).await, &["table", "drop", "items", "--yes"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_living_endpoint_is_enough() {
    let node = fake(true, true).await;
    let output = ctl(&format!("{},{node}", dead()), &["status"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(String::from_utf8_lossy(&output.stdout).contains("UNAVAILABLE\n  node 2 is down"));
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_fails_when_replicas_differ() {
    let equal = ctl(&fake(true, true).await, &["scrub", "--output", "json"]).await;
    assert_eq!(equal.status.code(), Some(0));
    assert_eq!(json(&equal)["shards"][0]["digests"]["2"], "aa");
    let differ = ctl(&fake(true, false).await, &["scrub", "--output", "json"]).await;
    assert_eq!(differ.status.code(), Some(1));
    assert_eq!(json(&differ)["shards"][0]["equal"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_is_confirmed_and_only_where_replicas_differ() {
    let differ = fake(true, false).await;
    // There is no terminal to ask.
    let unconfirmed = ctl(&differ, &["scrub", "--repair"]).await;
    assert_eq!(unconfirmed.status.code(), Some(2), "{}", stderr(&unconfirmed));
    assert!(stderr(&unconfirmed).contains("--yes"), "{}", stderr(&unconfirmed));
    let repaired = ctl(&differ, &["scrub", "--repair", "--yes", "--output", "json"]).await;
    assert_eq!(repaired.status.code(), Some(0), "{}", stderr(&repaired));
    assert_eq!(json(&repaired)["shards"][0]["quarantined"][0], 2);
    let equal = ctl(&fake(true, true).await, &["scrub", "--repair", "--output", "json"]).await;
    assert_eq!(equal.status.code(), Some(0), "nothing to ask: {}", stderr(&equal));
    assert!(json(&equal)["shards"][0].get("quarantined").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_recovery_is_confirmed_and_names_what_is_lost() {
    let node = fake(true, true).await;
    let survivor = ["cluster", "unsafe-recover", "--survivor", &node];
    let unnamed = ctl(&node, &survivor).await;
    assert_eq!(unnamed.status.code(), Some(2), "{}", stderr(&unnamed));
    let named = [&survivor[..], &["--lost-nodes", "2,3", "--cluster-id", "c-1"]].concat();
    let unconfirmed = ctl(&node, &named).await;
    assert_eq!(unconfirmed.status.code(), Some(2), "{}", stderr(&unconfirmed));
    assert!(stderr(&unconfirmed).contains("nodes 2, 3"), "{}", stderr(&unconfirmed));
    let recovered = ctl(&node, &[&named[..], &["--yes", "--output", "json"]].concat()).await;
    assert_eq!(recovered.status.code(), Some(0), "{}", stderr(&recovered));
    assert_eq!(json(&recovered)["groups"][0]["replica"], 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_version_is_raised_when_that_is_confirmed() {
    let node = fake(true, true).await;
    let raise = ["cluster", "raise-version"];
    let unconfirmed = ctl(&node, &raise).await;
    assert_eq!(unconfirmed.status.code(), Some(2), "{}", stderr(&unconfirmed));
    assert!(stderr(&unconfirmed).contains("older build"), "{}", stderr(&unconfirmed));
    let raised = ctl(&node, &[&raise[..], &["--yes", "--output", "json"]].concat()).await;
    assert_eq!(raised.status.code(), Some(0), "{}", stderr(&raised));
    assert_eq!(json(&raised)["cluster_version"], 2);
    let to = ctl(&node, &[&raise[..], &["--yes", "--to", "1"]].concat()).await;
    assert_eq!(String::from_utf8_lossy(&to.stdout).trim(), "cluster version 1");
    let beyond = ctl(&node, &[&raise[..], &["--yes", "--to", "3"]].concat()).await;
    assert_eq!(beyond.status.code(), Some(1));
    assert!(stderr(&beyond).contains("node 2"), "{}", stderr(&beyond));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_shows_who_pushed_what_is_not_finite() {
    let node = fake(true, true).await;
    let shown = json(&ctl(&node, &["table", "show", "items", "--output", "json"]).await);
    assert_eq!(shown["non_finite"], "reject");
    let of = &shown["non_finite_counts"];
    assert_eq!(of["total"], serde_json::json!({ "rejected": 0, "skipped": 2, "clipped": 5 }));
    assert_eq!(of["sources"][0]["session"], 9);
    assert_eq!((&of["sources"][0]["job"], &of["sources"][0]["rank"]), (&3.into(), &1.into()));
    assert_eq!((&of["sources"][0]["skipped"], &of["sources"][0]["clipped"]), (&2.into(), &5.into()));
    assert_eq!((&of["last"][0]["id"], &of["last"][0]["value"]), (&42.into(), &"NaN".into()));
    assert_eq!((&of["last"][0]["action"], &of["last"][0]["column"]), (&"skipped".into(), &3.into()));
    let plain = ctl(&node, &["table", "show", "items"]).await;
    let text = String::from_utf8_lossy(&plain.stdout);
    assert!(text.contains("job \"ml\" rank 1 (session 9)") && text.contains("NaN"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_optimizer_is_changed_in_what_is_given() {
    let node = fake(true, true).await;
    let set = ["table", "set-optimizer", "items"];
    let changed = ctl(&node, &[&set[..], &["--lr", "0.125", "--output", "json"]].concat()).await;
    assert_eq!(changed.status.code(), Some(0), "{}", stderr(&changed));
    let shown = json(&changed);
    assert_eq!(shown["definition_version"], 6);
    assert_eq!(shown["optimizer"], serde_json::json!({ "kind": "sgd", "lr": 0.125, "weight_decay": 0.25 }));
    let nothing = ctl(&node, &set).await;
    assert_eq!(nothing.status.code(), Some(2), "{}", stderr(&nothing));
    let foreign = ctl(&node, &[&set[..], &["--beta1", "0.5"]].concat()).await;
    assert_eq!(foreign.status.code(), Some(2));
    assert!(
        stderr(&foreign).contains("sgd lr=0.5") && stderr(&foreign).contains("no --beta1"),
        "{}",
        stderr(&foreign)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tensors_are_shown_with_shape_dtype_and_blocks() {
    let node = fake(true, true).await;
    let listed = json(&ctl(&node, &["table", "list", "--output", "json"]).await);
    assert_eq!(listed["tables"][0].get("shape"), None, "of a sparse table");
    for shown in [
        listed["tables"][1].clone(),
        json(&ctl(&node, &["table", "show", "net.weight", "--output", "json"]).await),
    ] {
        assert_eq!(shown["kind"], "dense");
        assert_eq!(shown["shape"], serde_json::json!([300, 100]));
        assert_eq!((&shown["dtype"], &shown["blocks"]), (&Value::from("bf16"), &Value::from(2)));
    }
    let table = ctl(&node, &["table", "list"]).await;
    assert!(String::from_utf8_lossy(&table.stdout).contains("bf16 [300, 100] (2 blocks)"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_found_although_the_first_node_lags_or_the_leader_is_frozen() {
    for catalog in [Catalog::Lagging, Catalog::LeaderFrozen] {
        let node = fake_with(catalog).await;
        let output = ctl(&node, &["table", "show", "items"]).await;
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_tell_usage_failure_and_absence_apart() {
    let node = fake(true, true).await;
    let unknown = ctl(&node, &["table", "get", "nothing", "1"]).await;
    assert_eq!(unknown.status.code(), Some(1));
    assert!(
        stderr(&unknown).contains("no table nothing; there are: items, net.weight"),
        "{}",
        stderr(&unknown)
    );
    let usage = ctl(&node, &["table", "get", "items", "not-a-number"]).await;
    assert_eq!(usage.status.code(), Some(2));
    let address = dead();
    let absent = ctl(&address, &["--timeout", "1", "status"]).await;
    assert_eq!(absent.status.code(), Some(3));
    assert!(stderr(&absent).contains(&address), "{}", stderr(&absent));
    let no_url = ctl("localhost", &["status"]).await;
    assert_eq!(no_url.status.code(), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_created_once() {
    let fresh = fake(false, true).await;
    let looked = ctl(&fresh, &["status"]).await;
    assert_eq!(looked.status.code(), Some(1));
    assert!(stderr(&looked).contains("cluster init"), "{}", stderr(&looked));
    let created = ctl(&fresh, &["cluster", "init", "--node", &format!("1={fresh}"), "--replicas", "1"]).await;
    assert_eq!(created.status.code(), Some(0), "{}", stderr(&created));
    assert_eq!(String::from_utf8_lossy(&created.stdout).trim(), "c-1");
    let old = fake(true, true).await;
    let again = ctl(&old, &["cluster", "init", "--node", &format!("1={old}"), "--replicas", "1"]).await;
    assert_eq!(again.status.code(), Some(1));
    assert!(stderr(&again).contains("belongs to cluster c-1"), "{}", stderr(&again));
}
