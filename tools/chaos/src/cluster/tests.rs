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
    let host = Arc::new(crate::host::ThisMachine);
    let shape = Shape {
        host,
        program,
        nodes: 1,
        shards: 1,
        replicas: 1,
        server_args: Vec::new(),
        tls: false,
        cluster_version: None,
    };
    let cluster = Cluster::empty(shape, home.path());
    cluster.add_node().await.unwrap();
    let log = home.path().join("node-1/log");
    await_that(|| std::fs::read_to_string(&log).is_ok_and(|said| said.contains("ready"))).await;
    (cluster, home)
}

async fn await_that(is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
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

#[tokio::test]
async fn a_destroyed_server_is_no_member_and_its_id_is_not_reused() {
    let (cluster, home) = scripted("echo ready; exec sleep 600").await;
    let data = home.path().join("node-1/data");
    std::fs::create_dir(&data).unwrap();
    let first = cluster.endpoints();
    cluster.destroy(1).await.unwrap();
    cluster.release(1);
    assert_eq!(cluster.add_node().await.unwrap(), 2);
    assert_eq!(cluster.nodes(), [2]);
    assert!(!cluster.endpoints().contains(&first) && cluster.fallen().is_empty());
    assert!(!data.exists() && home.path().join("node-1/log").exists());
}
