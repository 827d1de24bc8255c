//! Servers that end otherwise than they were told to: what is known of them afterwards. The servers are shell scripts.
//!
//! Not here: servers that are some (`tests/cluster/chaos_tool.rs` of the server).

use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::*;

/// One server that is this shell script; it has said `ready` in its log.
async fn scripted(script: &str) -> (Cluster, TempDir) {
    let home = tempfile::tempdir().unwrap();
    let program = home.path().join("program");
    std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let flags = Flags {
        node: 1,
        grpc_port: 1,
        http_port: 2,
        advertise: String::new(),
        peers: String::new(),
        more: Vec::new(),
    };
    let server = Server::new(&program, flags, home.path()).unwrap();
    let cluster = Cluster {
        endpoints: String::new(),
        network: None,
        keeper: Keeper::Own(BTreeMap::from([(1, server)])),
        observers: BTreeMap::from([(1, observer("http://127.0.0.1:1").unwrap())]),
        down: Mutex::default(),
        fallen_before: Mutex::default(),
        _ports: Vec::new(),
    };
    cluster.start_node(1).await.unwrap();
    let log = home.path().join("node-1/log");
    await_that(|| std::fs::read_to_string(&log).is_ok_and(|said| said.contains("ready"))).await;
    (cluster, home)
}

async fn await_that(is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(Instant::now() < deadline, "it never was");
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn who_ended_by_itself_has_fallen_also_when_it_is_killed_then() {
    let (cluster, _home) = scripted("echo ready; exit 7").await;
    await_that(|| cluster.process(1).is_none()).await;
    cluster.kill(1).await.unwrap();
    let fallen = cluster.fallen();
    assert!(fallen.len() == 1 && fallen[0].1.starts_with("ended by itself: exit status: 7"), "{fallen:?}");
}

#[tokio::test]
async fn who_is_told_to_end_may_not_end_with_an_error() {
    for (code, falls) in [(0, 0), (7, 1)] {
        let script = format!("trap 'exit {code}' TERM; echo ready; while :; do sleep 0.02; done");
        let (cluster, _home) = scripted(&script).await;
        assert_eq!(cluster.stop(1).await.unwrap(), code == 0);
        assert_eq!(cluster.fallen().len(), falls, "{:?}", cluster.fallen());
    }
    let (cluster, _home) = scripted("echo ready; exec sleep 600").await;
    cluster.kill(1).await.unwrap();
    assert!(cluster.fallen().is_empty(), "that was us");
}
