//! The placement commands and `health`, against a scripted meta leader.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use evershard_proto::v1 as pb;
use evershard_proto::v1::admin_service_server::AdminService;
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::cluster_service_server::ClusterService;
use tonic::{Request, Response, Status};

use crate::fake_node::FakeNode;
use crate::{ctl, dead, fake, json, program, stderr};

/// Polls until a removal finishes: longer than a timeout of one second.
const REMOVAL_POLLS: u32 = 8;

/// Node 2 is draining and its move never ends, unless the node is removed.
pub(crate) struct FakePlacement {
    node: FakeNode,
    /// Replies since a removal began.
    removing: AtomicU32,
}

impl FakePlacement {
    pub(crate) fn new(node: FakeNode) -> Self {
        FakePlacement { node, removing: AtomicU32::new(0) }
    }
}

#[tonic::async_trait]
impl ClusterService for FakePlacement {
    async fn await_failover(
        &self,
        _: Request<pb::AwaitFailoverRequest>,
    ) -> Result<Response<pb::AwaitFailoverReply>, Status> {
        Err(Status::unimplemented("not in this script"))
    }

    async fn get_split_outcome(
        &self,
        _: Request<pb::GetSplitOutcomeRequest>,
    ) -> Result<Response<pb::GetSplitOutcomeReply>, Status> {
        Err(Status::unimplemented("not in this script"))
    }

    async fn get_placement(
        &self,
        _: Request<pb::GetPlacementRequest>,
    ) -> Result<Response<pb::Placement>, Status> {
        let mut routing = self.node.get_routing(Request::new(Default::default())).await?.into_inner();
        let remove = self.removing.load(Ordering::SeqCst) > 0;
        if remove && self.removing.fetch_add(1, Ordering::SeqCst) > REMOVAL_POLLS {
            routing.nodes.pop();
            return Ok(Response::new(pb::Placement { routing: Some(routing), ..Default::default() }));
        }
        let reason = pb::MoveReason::Drain.into();
        let step = pb::ReplicaMove { group: 1, shard: 0, from_node: 2, to_node: 3, bytes: 2048, reason };
        Ok(Response::new(pb::Placement {
            replicas: 2,
            draining: vec![pb::NodeExit { node: 2, remove }],
            running: vec![step],
            planned: vec![pb::ReplicaMove { group: 0, shard: u32::MAX, to_node: 0, bytes: 0, ..step }],
            obstacles: vec!["node 4 is low on disk space".into()],
            routing: Some(routing),
            ..Default::default()
        }))
    }

    async fn change_placement(
        &self,
        asked: Request<pb::ChangePlacementRequest>,
    ) -> Result<Response<pb::Placement>, Status> {
        match asked.into_inner().change.unwrap() {
            Change::Drain(pb::NodeExit { node: 2, remove }) => {
                self.removing.store(remove.into(), Ordering::SeqCst)
            }
            Change::Move(pb::ReplicaMove { shard: 0, from_node: 2, to_node: 1, .. })
            | Change::CancelDrain(2)
            | Change::CancelMove(0)
            | Change::Balance(false)
            | Change::Replicas(0) => {}
            other => return Err(Status::invalid_argument(format!("{other:?} is impossible"))),
        }
        self.get_placement(Request::new(pb::GetPlacementRequest {})).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_is_followed_beyond_the_timeout() {
    let node = fake(true, true).await;
    let output = ctl(&node, &["node", "remove", "2", "--yes", "--timeout", "1", "--output", "json"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(json(&output)["state"], "done");
    let progress =
        "node remove 2: 2 moves left (1 running), 2.0 KiB to copy\n  obstacle: node 4 is low on disk space\n";
    assert!(stderr(&output).contains(progress), "{}", stderr(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_makes_no_progress_fails_with_the_obstacles() {
    let output = ctl(&fake(true, true).await, &["shard", "move", "0", "--from", "2", "--to", "1"]).await;
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    assert!(stderr(&output).contains("aborted\n  node 4 is low on disk space"), "{}", stderr(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_can_be_cancelled() {
    let node = fake(true, true).await;
    for command in
        ["node drain 2", "node remove 2", "shard move 0", "cluster rebalance", "cluster set-replicas"]
    {
        let args: Vec<&str> = command.split(' ').chain(["--cancel"]).collect();
        let output = ctl(&node, &args).await;
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(printed, format!("{command}: cancelled\n"), "{}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupt_says_how_to_cancel() {
    let node = fake(true, true).await;
    let mut command = program();
    command.args(["--endpoints", &node, "node", "drain", "2"]).stderr(Stdio::piped());
    let (code, said) = tokio::task::block_in_place(|| {
        let mut child = command.spawn().unwrap();
        let (mut errors, mut said) = (BufReader::new(child.stderr.take().unwrap()), String::new());
        errors.read_line(&mut said).unwrap();
        Command::new("sh").args(["-c", &format!("kill -INT {}", child.id())]).status().unwrap();
        errors.read_to_string(&mut said).unwrap();
        (child.wait().unwrap().code(), said)
    });
    assert_eq!(code, Some(130), "{said}");
    assert!(said.contains("continues") && said.contains("`evershardctl node drain 2 --cancel`"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reports_an_outage_on_stdout() {
    let endpoints = format!("{},{}", dead(), fake(true, true).await);
    let minority = ctl(&endpoints, &["health", "--output", "json"]).await;
    assert_eq!(minority.status.code(), Some(3), "{}", stderr(&minority));
    let reasons = ["node 2 is down", "shard 0 has no live majority"];
    assert_eq!(json(&minority)["status"], "unavailable");
    assert_eq!(json(&minority)["reasons"], serde_json::json!(reasons));
    for address in [dead(), fake(false, true).await] {
        let silent = ctl(&address, &["health"]).await;
        assert_eq!(silent.status.code(), Some(3), "{}", stderr(&silent));
        assert!(String::from_utf8_lossy(&silent.stdout).starts_with(&format!("unavailable\n  {address}: ")));
    }
}
