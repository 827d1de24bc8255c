//! Who may call what. A method that is not listed is open to nodes only.

use evershard_proto::v1::ExchangeRequest;
use evershard_proto::v1::exchange_request::Request;
use evershard_security::{Protocol, Role};

/// What a route requires, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// No credentials.
    Nothing,
    /// A token with at least this role.
    Token(Role),
    /// A node certificate.
    Node,
}

/// For a path on either port.
pub(super) fn of(protocol: Protocol, path: &str) -> Need {
    match protocol {
        Protocol::Grpc => of_method(path),
        Protocol::Http => of_page(path),
    }
}

/// For a gRPC method path.
#[must_use]
pub(crate) fn of_method(path: &str) -> Need {
    match path {
        "/grpc.health.v1.Health/Check" | "/grpc.health.v1.Health/Watch" => return Need::Nothing,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => return Need::Token(Role::Read),
        _ => {}
    }
    let Some(method) = path.strip_prefix("/evershard.v1.").and_then(|rest| rest.split_once('/')) else {
        return Need::Node;
    };
    Need::Token(match method {
        ("AdminService", "GetRouting" | "GetNodeStatus" | "GetNonFinite")
        | ("ClusterService", "AwaitFailover" | "GetPlacement")
        | ("JobService", "ListJobs")
        | ("LinkService", "Probe" | "Tunnel")
        | ("LocalStateService", "ReadLocalState")
        | ("MirrorService", "ListMirrors")
        | ("NamespaceService", "ListNamespaces")
        | ("MonitorService", "GetActivity")
        | ("ParameterService", "Pull" | "Exchange")
        | ("RunService", "ListKept" | "ListForgettings")
        | ("SearchService", "SearchShard")
        | ("TableService", "Pull" | "TopK") => Role::Read,
        ("AdminService", "CreateTable" | "SetOptimizer" | "SetRules" | "OpenSession" | "RenewSession")
        | ("CheckpointService", "CreateCheckpoint" | "RestoreJob")
        | ("ClusterService", "GetSplitOutcome")
        | ("ImportService", "CheckImport")
        | ("JobService", "CreateJob" | "JoinJob" | "RenewWorker" | "LeaveJob" | "RemoveJob")
        | ("JobService", "Tick" | "ArriveAtStep" | "CompleteStep" | "LeasePartition")
        | ("JobService", "GuardTables")
        | ("LaunchService", "Attend" | "CheckSeating")
        | ("LocalStateService", "WatchLocalState" | "SetLocalState")
        | ("MirrorService", "Mirror")
        | ("ParameterService", "Push" | "PushPull" | "ReportNonFinite")
        | ("RunService", "KeepRecoveryPoints" | "ReplaceTables" | "GetTextKey" | "MarkWrites")
        | ("StreamService", "SyncStream" | "AwaitDemand" | "SeekStream")
        | ("TableService", "CreateTable" | "OpenSession" | "RenewSession" | "Push") => Role::Train,
        ("AdminService", "InitCluster" | "DropTable" | "Scrub" | "TransferLeader")
        | ("AdminService", "RaiseVersion" | "UnsafeRecover")
        | ("CheckpointService", "RestoreCheckpoint" | "ReplayCheckpoint" | "GetReach" | "ClusterSchedule")
        | ("CheckpointService", "RewindJob" | "ForkJob")
        | ("NamespaceService", "SetQuota")
        | ("RunService", "SwapRun" | "RemoveDiscardedRun" | "Forget" | "FinishForgetting")
        | ("ClusterService", "ChangePlacement") => Role::Admin,
        _ => return Need::Node,
    })
}

/// Whether a method needs its role on the whole cluster, instead of in the call's namespace.
pub(super) fn is_cluster_wide(path: &str) -> bool {
    let is_within = [
        "/DropTable",
        "/RestoreCheckpoint",
        "/ReplayCheckpoint",
        "/GetReach",
        "/RewindJob",
        "/ForkJob",
        "/SwapRun",
        "/RemoveDiscardedRun",
    ]
    .iter()
    .any(|method| path.ends_with(method));
    (of_method(path) >= Need::Token(Role::Admin) && !is_within) || path.ends_with("/GetActivity")
}

/// For a path on the HTTP port, where every route is read-only.
#[must_use]
pub(crate) fn of_page(path: &str) -> Need {
    if matches!(path, "/livez" | "/readyz") { Need::Nothing } else { Need::Token(Role::Read) }
}

/// For one message of an `Exchange` stream.
pub(crate) fn of_exchange(request: &ExchangeRequest) -> Need {
    let reads = matches!(
        request.request,
        Some(
            Request::Pull(_)
                | Request::PullMany(_)
                | Request::Scan(_)
                | Request::Size(_)
                | Request::Summary(_)
        )
    );
    Need::Token(if reads { Role::Read } else { Role::Train })
}

/// Admin methods are logged, and so are the changes to tables, jobs and checkpoints that `train` may make.
pub(super) fn is_audited(path: &str, need: Need) -> bool {
    need == Need::Token(Role::Admin)
        || [
            "/CreateTable",
            "/SetOptimizer",
            "/SetRules",
            "/CreateCheckpoint",
            "/CreateJob",
            "/RemoveJob",
            "/RestoreJob",
            "/ReplaceTables",
            "/SeekStream",
        ]
        .iter()
        .any(|method| path.ends_with(method))
}
