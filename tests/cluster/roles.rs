//! Who may call what on a cluster with TLS.

use std::collections::BTreeSet;

use bytes::Bytes;
use evershard::{Client, ClientOptions, Credentials, JobOptions, definition};
use evershard_proto::stream::{self, Incoming};
use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::local_state_service_client::LocalStateServiceClient;
use evershard_proto::v1::mirror_service_client::MirrorServiceClient;
use evershard_proto::v1::{
    ExchangeReply, ExchangeRequest, FILE_DESCRIPTORS, ListMirrorsRequest, LocalState, MirrorHead, MirrorPart,
    RewindJobRequest, SetLocalStateRequest, WatchLocalStateRequest, WorkerIdentity,
};
use evershard_security::{Channel, Connector, NodeTls, Permissions, Role};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code;
use tonic::metadata::MetadataMap;

use crate::support::secured::{Certs, HOST, channel};
use crate::support::{Options, PATIENCE};

/// Restated here so that opening a method to more callers takes two changes.
const READ: &str = "AdminService/GetRouting AdminService/GetNodeStatus AdminService/GetNonFinite ClusterService/AwaitFailover
    ClusterService/GetPlacement JobService/ListJobs LinkService/Probe LinkService/Tunnel MonitorService/GetActivity
    ParameterService/Pull ParameterService/Exchange LocalStateService/ReadLocalState MirrorService/ListMirrors
    NamespaceService/ListNamespaces RunService/ListKept RunService/ListForgettings
    SearchService/SearchShard TableService/TopK TableService/Pull ServerReflection/ServerReflectionInfo";
const ADMIN: &str = "AdminService/InitCluster AdminService/DropTable AdminService/Scrub AdminService/TransferLeader
    AdminService/RaiseVersion AdminService/UnsafeRecover CheckpointService/RestoreCheckpoint CheckpointService/ReplayCheckpoint
    CheckpointService/GetReach CheckpointService/ClusterSchedule CheckpointService/RewindJob CheckpointService/ForkJob
    ClusterService/ChangePlacement NamespaceService/SetQuota RunService/SwapRun RunService/RemoveDiscardedRun RunService/Forget
    RunService/FinishForgetting";
/// What the admin of a namespace may not call.
const CLUSTER_WIDE: &str = "AdminService/InitCluster AdminService/Scrub AdminService/TransferLeader AdminService/RaiseVersion
    AdminService/UnsafeRecover ClusterService/ChangePlacement NamespaceService/SetQuota MonitorService/GetActivity
    CheckpointService/ClusterSchedule RunService/Forget RunService/FinishForgetting";

fn single() -> Options {
    Options { nodes: 1, shards: 1, replicas: 1, ..Options::default() }
}

/// The paths of all methods that the server has.
fn methods() -> Vec<String> {
    let sets = [
        FILE_DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ];
    let mut paths = Vec::new();
    for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
        for service in &file.service {
            let prefix = format!("/{}.{}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
        }
    }
    paths
}

/// 0: anybody, 1 to 3: the roles, 4: nodes.
fn rank_needed(path: &str) -> usize {
    let method = path.rsplit('.').next().unwrap();
    let among = |list: &str| list.split_whitespace().any(|listed| listed == method);
    match method.split_once('/').unwrap() {
        ("Health", _) => 0,
        ("RaftService" | "NodeService", _) | (_, "Unlisted") => 4,
        _ if among(READ) => 1,
        _ if among(ADMIN) => 3,
        _ => 2,
    }
}

async fn open(
    channel: &Channel,
    path: &str,
    requests: Vec<ExchangeRequest>,
) -> tonic::Result<Incoming<ExchangeReply>> {
    stream::call(channel.clone(), path.to_owned().leak(), MetadataMap::new(), tokio_stream::iter(requests))
        .await
}

#[tokio::test]
async fn every_method_is_guarded_for_every_role() {
    let certs = Certs::new();
    let cluster = certs.start(single()).await;
    let address = cluster.endpoints();
    let client = |credentials| channel(&address, &Connector::for_client(credentials));
    let anonymous = Credentials { ca_file: Some(certs.authority.ca_file()), ..Credentials::default() };
    let node = NodeTls::load(certs.authority.node_files(HOST), HOST).unwrap();
    let callers = [
        ("plaintext", 0, channel(&cluster.node(1).address(), &Connector::default())),
        ("no token", 0, client(anonymous.clone())),
        ("wrong token", 0, client(Credentials { token: Some("es_wrong".into()), ..anonymous })),
        ("read", 1, client(certs.authority.credentials("read"))),
        ("train", 2, client(certs.authority.credentials("train"))),
        ("admin", 3, client(certs.authority.credentials("admin"))),
        ("node", 4, channel(&address, &Connector::for_node(node.into(), false))),
    ];
    let mut paths = methods();
    assert!(paths.len() > 50, "{paths:?}");
    paths.push("/evershard.v1.AdminService/Unlisted".to_owned());
    for path in &paths {
        for (who, rank, channel) in &callers {
            // Without a message, a call that passes the guard changes nothing.
            let code =
                open(channel, path, Vec::new()).await.map_or_else(|status| status.code(), |_| Code::Ok);
            let refusal =
                Some(code).filter(|code| matches!(code, Code::Unauthenticated | Code::PermissionDenied));
            let expected = if *rank == 0 { Code::Unauthenticated } else { Code::PermissionDenied };
            assert_eq!(refusal, (*rank < rank_needed(path)).then_some(expected), "{who} calls {path}");
        }
    }
}

#[tokio::test]
async fn every_method_confines_a_scoped_token_and_refuses_an_expired_one() {
    let certs = Certs::new();
    for (name, expires_at) in [("ads", None), ("expired", Some(1))] {
        let namespaces = [("ads".to_owned(), Role::Admin)].into();
        certs.authority.add_token(name, Permissions { role: None, namespaces, expires_at }).unwrap();
    }
    let cluster = certs.start(single()).await;
    for (token, namespace) in
        [("ads", "ads"), ("ads", "feed"), ("ads", "default"), ("ads", "*"), ("expired", "ads")]
    {
        let connector = Connector::for_client(certs.authority.credentials(token)).in_namespace(namespace);
        let channel = channel(&cluster.endpoints(), &connector);
        for path in methods().iter().filter(|path| rank_needed(path) > 0) {
            let code = match open(&channel, path, Vec::new()).await {
                Err(status) => status.code(),
                Ok(_) => Code::Ok,
            };
            let is_wide =
                rank_needed(path) == 4 || CLUSTER_WIDE.split_whitespace().any(|wide| path.ends_with(wide));
            let expected = match token {
                "expired" => Some(Code::Unauthenticated),
                _ => (is_wide || namespace != "ads").then_some(Code::PermissionDenied),
            };
            let refusal =
                Some(code).filter(|code| matches!(code, Code::Unauthenticated | Code::PermissionDenied));
            assert_eq!(refusal, expected, "{token} calls {path} in {namespace}");
        }
    }
}

#[tokio::test]
async fn a_scoped_token_cannot_use_the_local_state_of_another_namespace() {
    let certs = Certs::new();
    for (name, role) in [("ads", Role::Admin), ("feed", Role::Train)] {
        let namespaces = [(name.to_owned(), role)].into();
        certs.authority.add_token(name, Permissions { role: None, namespaces, expires_at: None }).unwrap();
    }
    let cluster = certs.start(single()).await;
    let options = ClientOptions { deadline: PATIENCE, ..ClientOptions::default() };
    let client =
        Client::connect_in(&cluster.endpoints(), "feed", options, certs.authority.credentials("feed"))
            .await
            .unwrap();
    let job = client.job("ml", JobOptions { lease: PATIENCE, ..JobOptions::default() }).await.unwrap();
    let joined = job.worker(0).await.unwrap();
    let number = client.jobs(Some("ml")).await.unwrap()[0].number;
    let worker = Some(WorkerIdentity { job: number, rank: 0, epoch: joined.epoch() });
    let state = LocalState { version: 1, table: "evershard.state.ml".into(), ..LocalState::default() };
    let set = SetLocalStateRequest { worker, state: Some(state), after_fencing: true };
    let watch = WatchLocalStateRequest { worker, rank: 0, wait_ms: 0, after_fencing: true };
    let [mut stranger, mut owner] = ["ads", "feed"].map(|name| {
        let connector = Connector::for_client(certs.authority.credentials(name)).in_namespace(name);
        LocalStateServiceClient::new(channel(&cluster.endpoints(), &connector))
    });

    let connector = Connector::for_client(certs.authority.credentials("ads")).in_namespace("ads");
    let other = channel(&cluster.endpoints(), &connector);
    let (mut mirrors, mut checkpoints) =
        (MirrorServiceClient::new(other.clone()), CheckpointServiceClient::new(other));
    let copy = MirrorPart { head: Some(MirrorHead { worker, ..Default::default() }), ..Default::default() };
    let refusals = [
        mirrors.mirror(tokio_stream::iter([copy])).await.unwrap_err(),
        mirrors.list_mirrors(ListMirrorsRequest { jobs: vec![number] }).await.unwrap_err(),
        checkpoints.rewind_job(RewindJobRequest { job: number, ..Default::default() }).await.unwrap_err(),
        stranger.set_local_state(set.clone()).await.expect_err("it set another namespace's record"),
        stranger.watch_local_state(watch).await.expect_err("it read another namespace's record"),
    ];
    for refusal in refusals {
        assert!(refusal.message().contains("namespace ads has no job"), "{refusal}");
    }
    assert_eq!(owner.watch_local_state(watch).await.unwrap().into_inner().state, None);
    owner.set_local_state(set).await.unwrap();
    assert!(owner.watch_local_state(watch).await.unwrap().into_inner().state.is_some());
}

#[tokio::test]
async fn a_reader_cannot_write_inside_its_stream() {
    let certs = Certs::new();
    let cluster = certs.start(single()).await;
    let reader = channel(&cluster.endpoints(), &Connector::for_client(certs.authority.credentials("read")));
    let push = evershard_proto::v1::PushRequest { group: 1, body: Bytes::new() };
    for (request, is_allowed) in [
        (Request::Pull(Default::default()), true),
        (Request::PullMany(Default::default()), true),
        (Request::Scan(Default::default()), true),
        (Request::Size(Default::default()), true),
        (Request::Summary(Default::default()), true),
        (Request::Push(push), false),
        (Request::PushPull(Default::default()), false),
        (Request::Contribute(Default::default()), false),
        (Request::Step(Default::default()), false),
        (Request::AnnounceStep(Default::default()), false),
        (Request::PullAfterStep(Default::default()), false),
        (Request::FinishStep(Default::default()), false),
    ] {
        let message = ExchangeRequest { id: 1, request: Some(request.clone()), recovery_epoch: 0 };
        let answer = open(&reader, stream::EXCHANGE_PATH, vec![message]).await.unwrap().message().await;
        let expected = (!is_allowed).then_some(Code::PermissionDenied);
        assert_eq!(answer.err().map(|status| status.code()), expected, "{request:?}");
    }
}

#[tokio::test]
async fn clients_get_clear_refusals_and_admin_actions_are_logged() {
    let certs = Certs::new();
    let cluster = certs.start(single()).await;
    let trainer = certs.client(&cluster, "train").await;
    let table = trainer.create_table(definition::sparse("items", 1, definition::sgd(1.0))).await.unwrap();
    table.push(&[7], &[2.0]).await.unwrap();

    let read_only = certs.client(&cluster, "read").await.table("items").await.unwrap();
    let refused = read_only.push(&[7], &[1.0]).await.unwrap_err();
    assert!(refused.is_denied() && refused.to_string().contains("needs the role train"), "{refused:?}");
    assert_eq!(read_only.pull_vec(&[7]).await.unwrap(), [-2.0]);
    assert!(trainer.drop_table("items").await.unwrap_err().is_denied());
    certs.client(&cluster, "admin").await.drop_table("items").await.unwrap();

    let log = std::fs::read_to_string(cluster.node(1).log()).unwrap();
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<BTreeSet<_>>();
    for expected in [
        r#"who="train" method="AdminService/CreateTable" subject="items" outcome=Ok"#,
        r#"who="train" method="AdminService/DropTable" outcome=PermissionDenied"#,
        r#"who="admin" method="AdminService/DropTable" subject="items" outcome=Ok"#,
    ] {
        assert!(log.lines().any(|line| words(line).is_superset(&words(expected))), "{expected}\n{log}");
    }
    for name in ["read", "train", "admin"] {
        assert!(!log.contains(std::fs::read_to_string(certs.authority.token_file(name)).unwrap().trim()));
    }
}

#[tokio::test]
async fn checkpoints_stay_under_the_configured_prefixes() {
    let (certs, dir) = (Certs::new(), tempfile::tempdir().unwrap());
    let url = |path: &str| format!("file://{}/{path}", dir.path().display());
    let cluster = certs.start(single().arg("--checkpoint-prefixes", url("allowed"))).await;
    let admin = certs.client(&cluster, "admin").await;
    admin.create_table(definition::sparse("items", 1, definition::sgd(1.0))).await.unwrap();
    admin.checkpoint(&url("allowed/run"), "first", Default::default()).await.unwrap();
    for outside in ["allowed2", "allowed/../other", "allowed/..%2Fother"] {
        let created = admin.checkpoint(&url(outside), "first", Default::default()).await.map(drop);
        let restored = admin.restore(&url(outside), "first", Default::default()).await.map(drop);
        for error in [created.unwrap_err(), restored.unwrap_err()] {
            assert!(error.to_string().contains("checkpoint_prefixes"), "{error}");
        }
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}
