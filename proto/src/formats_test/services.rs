//! Every message that a service takes or answers, decoded from bytes that are protobuf and none of ours.
//!
//! Damaged messages of one kind read as others by chance only; so fields of every number and wire type are made up here, messages
//! within messages, and each decoder gets them.

use std::collections::BTreeSet;

use evershard_formats::golden::package;
use evershard_formats::{damaged, frugal};
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;

use crate::v1;

/// The highest number of a field in any message, and one more.
const NUMBERS: std::ops::Range<u32> = 1..39;

macro_rules! services {
    ($($message:ident)*) => {
        const MESSAGES: &[&str] = &[$(stringify!($message)),*];

        /// Decodes bytes as each of them. What is decoded can be encoded again.
        fn decode_as_each(bytes: &[u8]) {
            $(frugal(2 * bytes.len(), || {
                let _ = v1::$message::decode(bytes).map(|message| message.encoded_len());
            });)*
        }
    };
}

services! {
    ArriveAtStepReply ArriveAtStepRequest CompleteStepReply CompleteStepRequest CreateCheckpointEvent CreateCheckpointRequest
    CreateJobRequest CreateReplicaReply CreateReplicaRequest CreateTableRequest DropTableReply DropTableRequest ExchangeReply
    ExchangeRequest GetNodeStatusRequest GetNonFiniteReply GetNonFiniteRequest GetRoutingRequest InitClusterReply
    InitClusterRequest JobDescription JoinJobReply JoinJobRequest JoinReply JoinRequest Greeting GreetReply Reach LaneFrame LeaveJobReply LeaveJobRequest
    LeasePartitionReply LeasePartitionRequest
    ListJobsReply ListJobsRequest LoadPartEvent LoadPartRequest NodeStatus NonFiniteReport NonFiniteReportReply OpenSessionReply
    OpenSessionRequest ProposeReply ProposeRequest PullReply PullRequest PushPullReply PushPullRequest PushReply PushRequest
    QuarantineReplicaReply QuarantineReplicaRequest RaiseVersionReply RaiseVersionRequest ReadPointsReply ReadPointsRequest
    RemoveJobReply RemoveJobRequest RenewSessionReply RenewSessionRequest RenewWorkerReply RenewWorkerRequest ReplayCheckpointEvent
    ReplayCheckpointRequest ReplayPartEvent ReplayPartRequest RestoreCheckpointEvent RestoreCheckpointRequest Routing ScrubReply
    ScrubRequest SetOptimizerRequest TableDescription TickReply TickRequest TransferLeaderReply TransferLeaderRequest
    TablePullReply TablePullRequest TablePushReply TablePushRequest
    ListNamespacesReply ListNamespacesRequest Quota SearchShardEvent SearchShardRequest TableTopKRequest TopKReply
    AwaitFailoverReply AwaitFailoverRequest CheckImportReply CheckImportRequest
    ChangePlacementRequest GetPlacementRequest GetSplitOutcomeReply GetSplitOutcomeRequest Placement GetActivityRequest NodeActivity
    SetLocalStateReply SetLocalStateRequest WatchLocalStateReply WatchLocalStateRequest ReadLocalStateReply ReadLocalStateRequest
    AwaitDemandReply AwaitDemandRequest SeekStreamReply SeekStreamRequest SetRulesRequest SyncStreamReply SyncStreamRequest
    UnsafeRecoverReply UnsafeRecoverRequest WritePartEvent WritePartRequest ProbeReply ProbeRequest TunnelBytes
    ClusterScheduleRequest RestoreJobRequest RewindJobRequest MirrorPart MirrorEvent ListMirrorsRequest ListMirrorsReply
    AttendRequest Standing Seating CheckSeatingReply GuardTablesRequest GuardTablesReply
    KeepRecoveryPointsRequest RecoveryStatus SwapRunRequest SwapRunReply RemoveDiscardedRunRequest ListKeptRequest ListKeptReply
    ReplaceTablesRequest ReplaceTablesReply ForkJobRequest TextKey RunReply MarkWritesRequest ForgetRequest
    ForgetReply ListForgettingsRequest ListForgettingsReply FinishForgettingRequest
}

/// What a field holds, by its wire type.
#[derive(Debug, Clone)]
enum Field {
    Varint(u64),
    Eight(u64),
    Four(u32),
    Bytes(Vec<u8>),
    Message(Vec<(u32, Field)>),
}

fn put_varint(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn encode(fields: &[(u32, Field)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, value) in fields {
        let (wire_type, content) = match value {
            Field::Varint(_) => (0, None),
            Field::Eight(_) => (1, None),
            Field::Bytes(content) => (2, Some(content.clone())),
            Field::Message(fields) => (2, Some(encode(fields))),
            Field::Four(_) => (5, None),
        };
        put_varint(u64::from(number << 3 | wire_type), &mut bytes);
        match value {
            Field::Varint(number) => put_varint(*number, &mut bytes),
            Field::Eight(word) => bytes.extend(word.to_le_bytes()),
            Field::Four(word) => bytes.extend(word.to_le_bytes()),
            Field::Bytes(_) | Field::Message(_) => {}
        }
        if let Some(content) = content {
            put_varint(content.len() as u64, &mut bytes);
            bytes.extend(content);
        }
    }
    bytes
}

fn message() -> impl Strategy<Value = Vec<u8>> {
    let value = prop_oneof![
        4 => (any::<u64>(), 0..64_u32).prop_map(|(number, shift)| Field::Varint(number >> shift)),
        1 => any::<u64>().prop_map(Field::Eight),
        1 => any::<u32>().prop_map(Field::Four),
        2 => vec(any::<u8>(), 0..20).prop_map(Field::Bytes),
        2 => "[a-z0-9:/.]{0,20}".prop_map(|text| Field::Bytes(text.into_bytes())),
    ];
    let value = value.prop_recursive(5, 60, 6, |inner| vec((NUMBERS, inner), 0..6).prop_map(Field::Message));
    vec((NUMBERS, value), 0..8).prop_map(|fields| encode(&fields))
}

proptest! {
    #[test]
    fn fuzz_services(bytes in prop_oneof![3 => message(), 1 => damaged(message())]) {
        decode_as_each(&bytes);
    }
}

/// The types between the brackets of `rpc Pull(PullRequest) returns (PullReply);`.
#[test]
fn every_message_of_a_service_is_among_them() {
    let folder = package(env!("CARGO_MANIFEST_DIR")).join("evershard/v1");
    let mut named = BTreeSet::new();
    for file in std::fs::read_dir(folder).expect("the folder of the services") {
        let text = std::fs::read_to_string(file.expect("a file").path()).expect("text");
        for call in text.lines().filter(|line| line.trim_start().starts_with("rpc ")) {
            let types = call.split(['(', ')']).skip(1).step_by(2);
            named.extend(types.map(|name| name.trim_start_matches("stream ").to_owned()));
        }
    }
    assert_eq!(MESSAGES.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>(), named);
}
