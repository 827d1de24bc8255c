//! The rules against constructed answers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use evershard_health::{MetaEvidence, Survey, Verdict, judge};
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::*;
use tonic::Status;

const NOW: u64 = 1 << 30;

/// Node 1 leads. Shard 0 (group 1) is on the first `replicas` nodes, the meta group on the first five.
fn cluster(nodes: u64, replicas: u64) -> Survey {
    let status = |node| {
        let replica = |group| ReplicaStatus {
            group,
            replica: group * 10 + node,
            role: if node == 1 { "leader" } else { "follower" }.into(),
            leader_node: 1,
            ..Default::default()
        };
        let groups = [(0, 5), (1, replicas)].into_iter().filter(|(_, last)| node <= *last);
        let replicas = groups.map(|(group, _)| replica(group)).collect();
        (node, NodeStatus { node, ready: true, replicas, ..Default::default() })
    };
    let placed = (1..=replicas).map(|node| ReplicaDescription { replica: 10 + node, node }).collect();
    Survey {
        routing: Routing {
            nodes: (1..=nodes).map(|id| NodeDescription { id, ..Default::default() }).collect(),
            shards: vec![ShardDescription { group: 1, replicas: placed, ..Default::default() }],
            ..Default::default()
        },
        answers: (1..=nodes).map(status).collect(),
        placement: Some(Placement { replicas: replicas as u32, ..Default::default() }),
        absences: BTreeMap::new(),
        meta: MetaEvidence::Confirmed(true),
        now: SystemTime::UNIX_EPOCH + Duration::from_secs(NOW),
        counted_runs: Some(evershard_proto::namespace::Scope::all()),
    }
}

trait Scenario {
    fn node(&mut self, id: u64) -> &mut NodeStatus;
    fn expect(&self, verdict: Verdict, reasons: &[&str]);
}

impl Scenario for Survey {
    fn node(&mut self, id: u64) -> &mut NodeStatus {
        self.answers.get_mut(&id).unwrap()
    }

    #[track_caller]
    fn expect(&self, verdict: Verdict, reasons: &[&str]) {
        let health = judge(self).health;
        assert_eq!(health.reasons, reasons);
        assert_eq!(health.status, verdict);
    }
}

#[test]
fn complete_clusters_are_healthy() {
    for (nodes, replicas) in [(1, 1), (3, 3), (7, 3)] {
        cluster(nodes, replicas).expect(Verdict::Healthy, &[]);
    }
}

#[test]
fn a_stalled_repair_degrades_a_cluster_that_has_all_its_voters() {
    let mut survey = cluster(3, 3);
    let (subject, detail) = ("the repair of shard 0 on node 3".into(), "it has not begun".into());
    survey.node(1).stalled_changes = vec![StalledChange { subject, detail, stalled_ms: 61_000 }; 5];
    let text = "the repair of shard 0 on node 3 has made no progress for 61 s: it has not begun";
    survey.expect(Verdict::Degraded, &[text, text, text, "2 more changes of the placement make no progress"]);
}

#[test]
fn one_dead_node_degrades_and_two_are_an_outage() {
    let mut survey = cluster(3, 3);
    survey.answers.remove(&3);
    let reasons = ["node 3 is down", "the meta group and shard 0 have 2 of 3 voters"];
    survey.expect(Verdict::Degraded, &reasons);
    survey.answers.remove(&2);
    survey.meta = MetaEvidence::Confirmed(false);
    let reasons = ["nodes 2, 3 are down", "the meta group and shard 0 have no live majority"];
    survey.expect(Verdict::Unavailable, &reasons);
    survey.meta =
        MetaEvidence::Replicas((1..=3).map(|node| ReplicaDescription { replica: node, node }).collect());
    survey.expect(Verdict::Unavailable, &reasons);
}

#[test]
fn groups_without_a_leader_are_unavailable() {
    let mut survey = cluster(3, 3);
    survey.answers.remove(&1);
    let reasons = ["node 1 is down", "the meta group and shard 0 have no leader"];
    survey.expect(Verdict::Unavailable, &reasons);
}

#[test]
fn a_deposed_leader_has_no_majority() {
    let mut survey = cluster(3, 3);
    survey.node(2).replicas[1].term = 1;
    survey.node(3).replicas[1].leader_node = 0;
    survey.expect(Verdict::Unavailable, &["shard 0 has no leader"]);
}

#[test]
fn disks_and_readiness_degrade() {
    let mut survey = cluster(3, 3);
    survey.node(1).disk = Some(DiskStatus { low: true, ..Default::default() });
    survey.node(2).disk = Some(DiskStatus { stalled: true, ..Default::default() });
    survey.node(3).ready = false;
    let reasons = ["node 2 has a stalled disk", "node 1 is low on disk space", "node 3 is not ready"];
    survey.expect(Verdict::Degraded, &reasons);
}

#[test]
fn replicas_that_do_not_vote_are_not_counted() {
    for role in ["learner", "quarantined", "stopped", "starting"] {
        let mut survey = cluster(3, 3);
        survey.node(3).replicas[1].role = role.into();
        survey.expect(Verdict::Degraded, &["shard 0 has 2 of 3 voters"]);
        survey.placement = None;
        survey.expect(Verdict::Degraded, &["shard 0 has 2 of 3 voters"]);
    }
}

#[test]
fn the_destination_of_a_move_is_not_a_missing_voter() {
    let mut survey = cluster(2, 2);
    survey.node(2).replicas[1].role = "learner".into();
    let running = vec![ReplicaMove { group: 1, from_node: 1, to_node: 2, ..Default::default() }];
    survey.placement = Some(Placement { replicas: 1, running, ..Default::default() });
    survey.expect(Verdict::Healthy, &[]);
}

#[test]
fn the_meta_group_is_not_expected_on_drained_nodes() {
    let mut survey = cluster(4, 3);
    survey.node(4).replicas.clear();
    survey.expect(Verdict::Degraded, &["the meta group has 3 of 4 voters"]);
    survey.placement.as_mut().unwrap().draining.push(NodeExit { node: 4, remove: false });
    survey.expect(Verdict::Healthy, &[]);
}

#[test]
fn an_expired_certificate_looks_the_same_on_old_and_new_connections() {
    let (mut old, mut new) = (cluster(3, 3), cluster(3, 3));
    old.node(3).certificate_expires_s = NOW - 1;
    new.record(3, Err(Status::unauthenticated("the certificate expired on 2004-01-10").into()));
    assert_eq!(judge(&old).health, judge(&new).health);
    assert_eq!(judge(&old).health.reasons[0], "node 3 has an expired certificate");
}

#[test]
fn certificates_near_expiry_only_warn() {
    let mut survey = cluster(3, 3);
    survey.node(1).certificate_expires_s = NOW + 15 * 86_400;
    survey.node(2).certificate_expires_s = NOW + 3 * 86_400;
    survey.expect(Verdict::Healthy, &[]);
    assert_eq!(judge(&survey).health.findings[0].text, "node 2 has a certificate that expires in 3 days");
    survey.node(3).authority_expires_s = NOW - 1;
    survey.expect(Verdict::Degraded, &["node 3 has a CA certificate that has expired"]);
}

#[test]
fn another_server_at_a_nodes_address_does_not_count() {
    for (node, cluster_id, other) in [(4, "", "node 4"), (3, "x", "a node of cluster x")] {
        let mut survey = cluster(3, 3);
        let status = NodeStatus { node, cluster_id: cluster_id.into(), ..survey.node(3).clone() };
        survey.record(3, Ok(status));
        let cause = format!("node 3 is gone: {other} answers at its address");
        survey.expect(Verdict::Degraded, &[&cause, "the meta group and shard 0 have 2 of 3 voters"]);
    }
}

#[test]
fn a_token_that_most_nodes_refuse_is_not_an_outage() {
    let mut survey = cluster(3, 3);
    for node in [1, 2] {
        survey.record(node, Err(Status::unauthenticated("revoked").into()));
    }
    survey.expect(Verdict::Denied, &["nodes 1, 2 fail authentication (node 1: revoked)"]);
}

#[test]
fn a_table_that_a_shard_lacks_is_unavailable() {
    let mut survey = cluster(3, 3);
    survey.node(1).missing_tables.push(MissingTable { shard: 0, name: "items".into() });
    survey.expect(Verdict::Unavailable, &["table items is missing on a shard after an unsafe recovery"]);
}

#[test]
fn a_quota_warns_and_then_degrades_by_the_highest_estimate() {
    let mut survey = cluster(3, 3);
    for (node, bytes) in [(1, 900), (2, 800), (3, 0)] {
        let quota = Some(Quota { bytes: 1000, ..Default::default() });
        survey.node(node).namespaces.push(NamespaceUsage {
            name: "ads".into(),
            bytes,
            quota,
            tables: 1,
            jobs: 0,
        });
    }
    survey.expect(Verdict::Healthy, &[]);
    assert_eq!(judge(&survey).health.findings[0].text, "namespace ads is near its quota: 900 B of 1000 B");
    survey.node(2).namespaces[0].bytes = 1001;
    survey.expect(Verdict::Degraded, &["namespace ads has reached its quota: 1001 B of 1000 B"]);
}

#[test]
fn backup_problems_are_reported_once_and_without_control_characters() {
    let mut survey = cluster(3, 3);
    for (node, kind, detail) in [
        (1, Kind::Archive, "full"),
        (2, Kind::Archive, "also full"),
        (1, Kind::Schedule, "full"),
        (1, Kind::StalledWorker, "rank\n1"),
    ] {
        let problem = BackupProblem {
            kind: kind.into(),
            namespace: "ads".into(),
            subject: "a".into(),
            detail: detail.into(),
        };
        survey.node(node).backup_problems.push(problem);
    }
    let reasons = [
        r#"the last checkpoint of job "a" in namespace ads failed: full"#,
        "the log cannot be archived: full",
        r#"checkpoint "a" in namespace ads waits for rank 1"#,
    ];
    survey.expect(Verdict::Degraded, &reasons);
}

/// `links` are (reporter, peer). The reporters are not ready, as when they see no leader.
fn with_links(state: peer_link::State, links: &[(u64, u64)]) -> Survey {
    let mut survey = cluster(3, 3);
    for &(from, node) in links {
        survey.node(from).ready = false;
        survey.node(from).links.push(PeerLink { node, state: state.into(), loss_percent: 0 });
    }
    survey
}

#[test]
fn the_node_or_link_at_fault_is_named() {
    use peer_link::State::{Cut, SmallOnly};
    let unreachable = with_links(Cut, &[(1, 2), (3, 2)]);
    unreachable.expect(Verdict::Degraded, &["node 2 is cut off from nodes 1, 3"]);
    assert_eq!(Vec::from_iter(judge(&unreachable).nodes.into_keys()), [2]);
    with_links(SmallOnly, &[(1, 2), (2, 1), (2, 3), (3, 2)])
        .expect(Verdict::Degraded, &["node 2 cannot exchange large messages with nodes 1, 3"]);
    let bridge = with_links(Cut, &[(3, 1)]);
    bridge.expect(Verdict::Degraded, &["the link between nodes 1 and 3 is cut"]);
    assert_eq!(Vec::from_iter(judge(&bridge).nodes.into_keys()), [1, 3]);
}

#[test]
fn a_node_that_loses_packets_is_named_and_its_peers_are_not() {
    use peer_link::State::{Slow, Working};
    let losing = |links: &[(u64, u64, peer_link::State)]| {
        let mut survey = cluster(3, 3);
        for &(from, node, state) in links {
            survey.node(from).links.push(PeerLink { node, state: state.into(), loss_percent: 4 });
        }
        survey
    };
    for other in [Slow, Working] {
        let survey = losing(&[(1, 2, Slow), (2, 3, other)]);
        survey.expect(Verdict::Degraded, &["node 2 loses packets on its links to nodes 1, 3"]);
        assert_eq!(Vec::from_iter(judge(&survey).nodes.into_keys()), [2]);
    }
    losing(&[(1, 2, Slow)]).expect(Verdict::Degraded, &["the link between nodes 1 and 2 loses packets"]);
    losing(&[(1, 2, Working), (2, 3, Working)]).expect(Verdict::Healthy, &[]);
    with_links(Slow, &[(1, 2), (3, 2)]).expect(Verdict::Degraded, &["node 2 has slow links to nodes 1, 3"]);
}

#[test]
fn links_to_a_dead_node_are_not_listed() {
    let mut survey = cluster(3, 3);
    survey.answers.remove(&3);
    survey.node(1).links.push(PeerLink { node: 3, state: peer_link::State::Cut.into(), loss_percent: 0 });
    survey.expect(Verdict::Degraded, &["node 3 is down", "the meta group and shard 0 have 2 of 3 voters"]);
}

#[test]
fn relayed_clients_are_named() {
    let mut survey = cluster(3, 3);
    for (relay, client) in [(1, "10.0.0.7"), (3, "10.0.0.8"), (3, "10.0.0.7")] {
        survey.node(relay).relayed.push(RelayedClient { client: client.into(), node: 2 });
    }
    survey.expect(Verdict::Degraded, &["clients 10.0.0.7, 10.0.0.8 reach node 2 only through nodes 1, 3"]);
}

#[test]
fn an_excess_over_max_rows_is_a_warning_once_it_lasts() {
    let mut survey = cluster(3, 3);
    let definition = Some(TableDefinition { name: "items".into(), ..Default::default() });
    survey.routing.tables = vec![TableDescription { number: 7, definition, ..Default::default() }];
    for (excess_seconds, expected) in
        [(59, None), (60, Some("table items has been over 10% above max_rows for more than a minute"))]
    {
        survey.node(1).replicas[1].tables =
            vec![TableCount { table: 7, excess_seconds, ..Default::default() }];
        survey.expect(Verdict::Healthy, &[]);
        assert_eq!(judge(&survey).health.findings.first().map(|found| found.text.as_str()), expected);
    }
}

#[test]
fn a_crash_loop_degrades_its_own_namespace_while_it_goes_on() {
    let status = |counted: Option<&str>, has_stopped| {
        let mut survey = cluster(3, 3);
        survey.counted_runs = counted.map(|scope| scope.parse().unwrap());
        survey.node(1).run_problems = vec![evershard_proto::v1::RunProblem {
            kind: evershard_proto::v1::run_problem::Kind::CrashLoop.into(),
            job: " student/draft".into(),
            detail: String::new(),
            has_stopped,
        }];
        let health = judge(&survey).health;
        assert!(health.findings[0].text.contains("crash loop"), "{health:?}");
        health.status
    };
    assert_eq!(status(Some("*"), false), Verdict::Degraded);
    assert_eq!(status(Some("student"), false), Verdict::Degraded);
    assert_eq!(status(Some("student"), true), Verdict::Healthy);
    assert_eq!(status(Some("production"), false), Verdict::Healthy);
    assert_eq!(status(None, false), Verdict::Healthy);
}
