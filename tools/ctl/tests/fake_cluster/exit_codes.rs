//! 0 done, 1 failed, 2 wrong usage, 3 the cluster is unavailable; and what destroys something asks first.

use super::{ctl, dead, fake, program, run, stderr};

#[tokio::test(flavor = "multi_thread")]
async fn whoever_is_not_there_is_unavailable_whatever_is_asked() {
    let address = dead();
    for command in [
        "status",
        "top --once",
        "shard list",
        "table get items 1",
        "table scan items",
        "job list",
        "node drain 1",
        "scrub",
        "checkpoint create --to file:///ckpt --name a",
    ] {
        let args: Vec<&str> = ["--timeout", "1"].into_iter().chain(command.split(' ')).collect();
        let output = ctl(&address, &args).await;
        assert_eq!(output.status.code(), Some(3), "{command}: {}", stderr(&output));
        assert!(stderr(&output).contains(&address), "{command}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_refused_has_failed_and_what_is_nonsense_is_wrong_usage() {
    let node = fake(true, true).await;
    let cases = [
        (1, "table get users 1"),
        (1, "table scan users"),
        (1, "table drop users --yes"),
        (1, "job show other"),
        (1, "shard transfer-leader 9 --to 1"),
        (1, "cluster raise-version --yes --to 3"),
        (1, "node drain 9"),
        (1, "shard move 9 --to 1"),
        (1, "shard move 0 --to 9"),
        (1, "cluster set-replicas 3"),
        (2, "shard move 0"),
        (2, "cluster set-replicas"),
        (2, "cluster set-replicas 0"),
        (2, "cluster rebalance --dry-run --cancel"),
        (2, "tabel list"),
        (2, "table scan items --limit 0"),
        (2, "status --output yaml"),
        (2, "status --timeout 0"),
        (2, "status --context prod"),
        (2, "checkpoint list --from nonsense"),
        (2, "checkpoint create --to /ckpt --name a"),
        (2, "checkpoint restore day-1 --from nonsense --yes"),
    ];
    for (code, command) in cases {
        let output = ctl(&node, &command.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(output.status.code(), Some(code), "{command}: {}", stderr(&output));
        assert!(!stderr(&output).is_empty() && output.stdout.is_empty(), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_begun_and_not_heard_of_again_is_no_refusal() {
    let node = fake(true, true).await;
    for (name, words) in [
        ("broken-off", "the outcome is unknown, `evershardctl checkpoint list`"),
        ("leaderless", "nobody leads"),
    ] {
        let args = ["--timeout", "2", "checkpoint", "create", "--to", "file:///ckpt", "--name", name];
        let output = ctl(&node, &args).await;
        assert_eq!(output.status.code(), Some(3), "{name}: {}", stderr(&output));
        assert!(stderr(&output).contains(words), "{name}: {}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_destroys_is_not_done_without_a_yes() {
    let node = fake(true, true).await;
    for command in [
        "job remove ml",
        "node remove 2",
        "table drop items",
        "table clear items",
        "checkpoint restore day-1 --from file:///ckpt",
        "cluster raise-version",
        "cluster unsafe-recover --survivor NODE --lost-nodes 2,3 --cluster-id c-1",
    ] {
        let line = command.replace("NODE", &node);
        let output = ctl(&node, &line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(output.status.code(), Some(2), "{command}: {}", stderr(&output));
        assert!(stderr(&output).contains("--yes"), "{command}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn help_version_completions_and_manual_need_no_cluster() {
    let home = tempfile::TempDir::new().unwrap();
    let pages = home.path().join("man1");
    let pages = pages.to_str().unwrap();
    // Not even a configuration that makes sense.
    let config = home.path().join("ctl.toml");
    std::fs::write(&config, "nonsense").unwrap();
    for (args, expected) in [
        (&["--help"][..], "Exit codes"),
        (&["--version"], "evershardctl"),
        (&["completions", "bash"], "complete -F"),
        (&["man"], ".TH evershardctl"),
        (&["man", "--out", pages], ""),
    ] {
        let mut command = program();
        command.args(args).env("EVERSHARD_CONFIG", &config);
        let output = run(command).await;
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", stderr(&output));
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{args:?}");
    }
    let restore = std::fs::read_to_string(format!("{pages}/evershardctl-checkpoint-restore.1")).unwrap();
    assert!(restore.contains("dry\\-run") && restore.contains("Examples"), "{restore}");
}
