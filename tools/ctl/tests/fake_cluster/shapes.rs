//! What every command prints, as JSON and for people. Scripts rely on the JSON: fields may come, and none may go or change its name.
//!
//! `INSTA_UPDATE=always` writes the snapshots anew; look at what changed before you keep it.

use std::process::Output;

use super::{ctl, stderr};
use crate::fake_node::fake;

/// Ports are new in every run.
fn without_ports(text: &str) -> String {
    let mut parts = text.split("127.0.0.1:");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        plain.push_str("127.0.0.1:PORT");
        plain.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit()));
    }
    plain
}

fn printed(output: &Output, command: &str) -> String {
    assert_eq!(output.status.code(), Some(0), "{command}: {}", stderr(output));
    without_ports(&String::from_utf8_lossy(&output.stdout))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_keeps_its_json() {
    let node = fake(true, true).await;
    let commands = [
        "status",
        "top --once",
        "node list",
        "shard list",
        "shard transfer-leader 0 --to 1",
        "table list",
        "table show items",
        "table get items 42",
        "table scan items",
        "table set-optimizer items --lr 0.5",
        "table clear items --yes",
        "table drop items --yes",
        "job list",
        "job show ml",
        "job remove ml --yes",
        "scrub",
        "checkpoint create --to file:///ckpt --name day-1",
        "checkpoint restore day-1 --from file:///ckpt --dry-run",
        "checkpoint restore day-1 --from file:///ckpt --yes",
        "node drain 2 --no-wait",
        "cluster raise-version --yes",
        "cluster unsafe-recover --survivor NODE --lost-nodes 2,3 --cluster-id c-1 --yes",
    ];
    let mut all = String::new();
    for command in commands {
        let line = command.replace("NODE", &node);
        let args: Vec<&str> = line.split(' ').chain(["--output", "json"]).collect();
        let output = ctl(&node, &args).await;
        all.push_str(&format!("$ evershardctl {command} --output json\n{}\n", printed(&output, command)));
    }
    insta::assert_snapshot!("json", all);
}

#[tokio::test(flavor = "multi_thread")]
async fn people_see_aligned_tables_without_an_escape() {
    let node = fake(true, true).await;
    let commands = [
        "status",
        "top --once",
        "node list",
        "shard list",
        "table list",
        "table get items 42",
        "table scan items",
        "job list",
        "job show ml",
        "scrub",
        "cluster rebalance --dry-run",
    ];
    let mut all = String::new();
    for command in commands {
        let output = ctl(&node, &command.split(' ').collect::<Vec<_>>()).await;
        let text = printed(&output, command);
        assert!(!text.contains('\x1b'), "{command}: {text:?}");
        all.push_str(&format!("$ evershardctl {command}\n{text}\n"));
    }
    insta::assert_snapshot!("tables", all);
}

#[tokio::test(flavor = "multi_thread")]
async fn colours_are_there_when_they_are_asked_for() {
    let node = fake(true, true).await;
    let always = ctl(&node, &["status", "--color", "always"]).await;
    let text = printed(&always, "status");
    assert!(text.contains("\x1b[31mUNAVAILABLE") && text.contains("down"), "{text:?}");
    let plain: String = strip(&text);
    let never = printed(&ctl(&node, &["status", "--color", "never"]).await, "status");
    assert_eq!(plain, never, "colours move nothing");
    let json = printed(&ctl(&node, &["status", "--color", "always", "--output", "json"]).await, "status");
    assert!(!json.contains('\x1b'));
}

/// The text without escape sequences of colours.
fn strip(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        plain.push_str(part.split_once('m').map_or("", |(_, rest)| rest));
    }
    plain
}
