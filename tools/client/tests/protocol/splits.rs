//! Pushes and scans across a split.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard::{ClientOptions, Error, PartialPush, PushHandle, PushOptions, ScanOptions, Table};
use evershard_proto::key::{id_of, key_of};
use evershard_proto::v1::cluster_service_server::ClusterService;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::*;
use tonic::{Request, Response, Status};

use crate::fake_node::{FakeNode, GROUP, Push, State, TABLE, one_node, table};

const HALF: u64 = 1 << 63;
const LOW: u64 = 10;
const HIGH: u64 = 11;
/// The keys that scans find.
const ROWS: [u64; 6] = [1, 2, HALF - 1, HALF, HALF + 1, u64::MAX];

#[derive(Debug)]
pub(crate) struct FakeSplits(pub(crate) Arc<State>);

#[tonic::async_trait]
impl ClusterService for FakeSplits {
    async fn get_split_outcome(
        &self,
        _: Request<GetSplitOutcomeRequest>,
    ) -> Result<Response<GetSplitOutcomeReply>, Status> {
        self.0.outcome.lock().clone().map(Response::new).ok_or_else(|| Status::unavailable("no such split"))
    }

    async fn await_failover(
        &self,
        request: Request<AwaitFailoverRequest>,
    ) -> Result<Response<AwaitFailoverReply>, Status> {
        let is_unreachable = request.get_ref().node == self.0.unreachable.load(Ordering::SeqCst);
        let routing = is_unreachable.then(|| self.0.routing.lock().clone());
        Ok(Response::new(AwaitFailoverReply { routing }))
    }

    async fn get_placement(&self, _: Request<GetPlacementRequest>) -> Result<Response<Placement>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn change_placement(
        &self,
        _: Request<ChangePlacementRequest>,
    ) -> Result<Response<Placement>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }
}

/// One of [`ROWS`] per piece.
pub(crate) fn scan(routing: &Routing, request: &ScanRequest) -> Reply {
    let Some(shard) = routing.shards.iter().find(|shard| shard.group == request.group) else {
        return Reply::Error(ErrorDetail { kind: ErrorKind::UnknownGroup.into(), ..Default::default() });
    };
    assert!(request.min_index <= 100 - shard.group, "an index of another group");
    let range = shard.range_start.max(request.from_key)..=shard.range_end;
    let mut found = ROWS.into_iter().filter(|key| range.contains(key));
    let keys: Vec<u8> = found.next().into_iter().flat_map(u64::to_le_bytes).collect();
    let rows = vec![0; keys.len() / 2];
    let crc32 = crc32fast::hash(&[&keys[..], &rows].concat());
    let (index, next_key) = (100 - shard.group, found.next());
    Reply::Scan(ScanReply {
        index,
        keys: keys.into(),
        rows: rows.into(),
        next_key,
        crc32,
        ..Default::default()
    })
}

/// Replaces `group` by `low` and `low + 1`.
fn split(node: &FakeNode, group: u64, low: u64) {
    let mut routing = node.state.routing.lock();
    let at = routing.shards.iter().position(|shard| shard.group == group).unwrap();
    let whole = routing.shards[at].clone();
    let range_end = whole.range_start.midpoint(whole.range_end);
    routing.shards[at] = ShardDescription { group: low, range_end, ..whole.clone() };
    routing.shards.insert(at + 1, ShardDescription { group: low + 1, range_start: range_end + 1, ..whole });
    routing.split_groups.push(group);
    routing.version += 1;
}

fn set_outcome(node: &FakeNode, last: Option<u64>, refused: &[(u64, ErrorKind)]) {
    let refused = refused.iter().map(|&(seq, kind)| RefusedPush { seq, kind: kind.into() }).collect();
    let outcome = last.map(|last| SessionOutcome { session: 1, last, refused });
    *node.state.outcome.lock() = Some(GetSplitOutcomeReply { outcome });
}

fn ids(keys: &[u64]) -> Vec<u64> {
    keys.iter().map(|key| id_of(TABLE, *key)).collect()
}

async fn begin(table: &Table, keys: &[u64]) -> PushHandle {
    table.push_begin(&ids(keys), &vec![1.0; keys.len()], PushOptions::default()).await.unwrap()
}

async fn partial(handle: PushHandle) -> PartialPush {
    match handle.wait().await {
        Err(Error::PartialPush(partial)) => *partial,
        other => panic!("{other:?}"),
    }
}

/// The next push to a group that is not split.
async fn forwarded(node: &mut FakeNode) -> Push {
    loop {
        let push = node.next().await;
        if !node.state.routing.lock().split_groups.contains(&push.group) {
            return push;
        }
    }
}

/// Applies `count` pushes. Returns the keys of each, by group and in the order of their numbers.
async fn apply(node: &mut FakeNode, count: usize) -> Vec<(u64, Vec<Vec<u64>>)> {
    let mut groups: BTreeMap<u64, Vec<Vec<u64>>> = BTreeMap::new();
    for _ in 0..count {
        let push = forwarded(node).await;
        let pushes = groups.entry(push.group).or_default();
        pushes.push(push.ids.iter().map(|id| key_of(TABLE, *id)).collect());
        assert_eq!((push.session, push.seq), (1, pushes.len() as u64));
        push.apply(7);
    }
    groups.into_iter().collect()
}

async fn with_options(options: ClientOptions) -> (FakeNode, Table) {
    let node = FakeNode::start().await;
    let table = table(&[&node], 1, 1, options).await;
    (node, table)
}

#[tokio::test]
async fn the_outcome_settles_pushes_and_the_rest_reaches_the_halves_before_newer_ones() {
    let (mut node, table) = with_options(ClientOptions { pushes_in_flight: 3, ..Default::default() }).await;
    let (applied, refused) = (begin(&table, &[1, HALF + 1]).await, begin(&table, &[2]).await);
    let (sent, waiting) = (begin(&table, &[3, HALF + 3]).await, begin(&table, &[HALF + 4]).await);
    let (c1, _c2, _c3) = (node.content(1).await, node.content(2).await, node.content(3).await);
    split(&node, GROUP, LOW);
    c1.fail(ErrorKind::Unavailable);
    node.silence().await;
    let newer = tokio::spawn(async move { begin(&table, &[5, HALF + 5]).await.wait().await });
    node.silence().await;
    set_outcome(&node, Some(2), &[(2, ErrorKind::NonFinite)]);
    let (low, high) = (vec![vec![3], vec![5]], vec![vec![HALF + 3], vec![HALF + 4], vec![HALF + 5]]);
    assert_eq!(apply(&mut node, 5).await, [(LOW, low), (HIGH, high)]);
    for handle in [applied, sent, waiting] {
        handle.wait().await.unwrap();
    }
    assert_eq!(refused.wait().await.unwrap_err().kind(), ErrorKind::NonFinite);
    newer.await.unwrap().unwrap();
    node.silence().await;
}

#[tokio::test]
async fn without_an_outcome_only_what_cannot_have_been_applied_is_forwarded() {
    let (mut node, table) = one_node().await;
    let (unanswered, turned_away) = (begin(&table, &[1]).await, begin(&table, &[2]).await);
    let (_c1, c2) = (node.content(1).await, node.content(2).await);
    split(&node, GROUP, LOW);
    set_outcome(&node, None, &[]);
    c2.fail(ErrorKind::UnknownGroup);
    assert_eq!(apply(&mut node, 1).await, [(LOW, vec![vec![2]])]);
    turned_away.wait().await.unwrap();
    let error = partial(unanswered).await;
    assert_eq!(error.unknown, ids(&[1]));
    assert!(error.retry().is_none());
    node.silence().await;
}

#[tokio::test]
async fn an_emptied_push_stays_refused_and_is_not_forwarded() {
    for (last, refused) in [(0, &[][..]), (1, &[(1, ErrorKind::Withdrawn)]), (1, &[])] {
        let (mut node, table) = one_node().await;
        let handle = begin(&table, &[1]).await;
        node.content(1).await.fail(ErrorKind::WrongDim);
        let empty = node.empty(1).await;
        split(&node, GROUP, LOW);
        set_outcome(&node, Some(last), refused);
        empty.fail(ErrorKind::Unavailable);
        assert_eq!(handle.wait().await.unwrap_err().kind(), ErrorKind::WrongDim);
        node.silence().await;
    }
}

#[tokio::test]
async fn each_piece_reports_its_own_ids() {
    let (mut node, table) = one_node().await;
    let handle = begin(&table, &[1, HALF]).await;
    let sent = node.content(1).await;
    split(&node, GROUP, LOW);
    set_outcome(&node, Some(0), &[]);
    sent.fail(ErrorKind::Unavailable);
    for _ in 0..3 {
        match node.next().await {
            push if push.group == LOW => push.apply(7),
            push => push.fail(ErrorKind::NonFinite),
        }
    }
    let error = partial(handle).await;
    assert_eq!((error.applied, error.refused, error.unknown), (ids(&[1]), ids(&[HALF]), vec![]));
}

#[tokio::test]
async fn parked_and_unsent_pushes_are_applied_once_by_their_retry() {
    let options =
        ClientOptions { pushes_in_flight: 2, deadline: Duration::from_secs(1), ..Default::default() };
    let (mut node, table) = with_options(options).await;
    let handles =
        [begin(&table, &[1]).await, begin(&table, &[2, HALF]).await, begin(&table, &[3, HALF + 3]).await];
    let [applied, parked, unsent] = handles;
    let (c1, _c2) = (node.content(1).await, node.content(2).await);
    let (applied, parked) = (partial(applied).await, partial(parked).await);
    assert_matches!(unsent.wait().await, Err(Error::Unavailable { .. }));
    split(&node, GROUP, LOW);
    set_outcome(&node, Some(1), &[]);
    c1.fail(ErrorKind::Unavailable);
    assert_eq!(apply(&mut node, 2).await, [(LOW, vec![vec![2]]), (HIGH, vec![vec![HALF]])]);
    for error in [applied, parked] {
        error.retry().unwrap().wait().await.unwrap();
    }
    node.silence().await;
}

#[tokio::test]
async fn a_message_packed_before_two_splits_is_cut_when_it_is_submitted() {
    let options =
        ClientOptions { pushes_in_flight: 1, deadline: Duration::from_secs(1), ..Default::default() };
    let (mut node, table) = with_options(options).await;
    // Two messages, of which the second is never sent.
    let keys: Vec<u64> = (0..30_000).map(|at| u64::MAX / 30_000 * (at * 7919 % 30_000)).collect();
    let error = partial(begin(&table, &keys).await).await;
    let first = node.content(1).await;
    assert_eq!(first.ids.len() + error.unsent.len(), keys.len());
    set_outcome(&node, Some(1), &[]);
    for (group, low) in [(GROUP, LOW), (HIGH, 12)] {
        split(&node, group, low);
        table.client().routing().await.unwrap();
    }
    let retried = tokio::spawn(error.retry().unwrap().wait());
    let pieces = apply(&mut node, 3).await;
    retried.await.unwrap().unwrap();
    let mut unsent: Vec<u64> = error.unsent.iter().map(|id| key_of(TABLE, *id)).collect();
    let quarter = |key: &u64| (key >> 62).max(1);
    unsent.sort_by_key(quarter);
    let expected = [LOW, 12, 13].into_iter().zip(unsent.chunk_by(|a, b| quarter(a) == quarter(b)));
    assert!(pieces.into_iter().eq(expected.map(|(group, keys)| (group, vec![keys.to_vec()]))));
}

#[tokio::test]
async fn a_clear_reaches_the_successors_of_its_shard_and_no_other() {
    let (mut node, table) = one_node().await;
    split(&node, GROUP, LOW);
    table.client().routing().await.unwrap();
    let cleared = tokio::spawn(async move { table.clear().await });
    let mut sent = [node.empty(1).await, node.empty(1).await];
    sent.sort_by_key(|push| push.group);
    let [low, high] = sent;
    low.apply(7);
    split(&node, HIGH, 12);
    split(&node, 12, 14);
    set_outcome(&node, Some(0), &[]);
    high.fail(ErrorKind::Unavailable);
    assert_eq!(apply(&mut node, 3).await, [13, 14, 15].map(|group| (group, vec![vec![]])));
    cleared.await.unwrap().unwrap();
    node.silence().await;
}

#[tokio::test]
async fn a_forwarded_push_still_reads_its_rows_back() {
    let (mut node, table) = one_node().await;
    let read = tokio::spawn(async move {
        let mut out = [9.0; 2];
        table
            .push_pull_updated(&ids(&[1, HALF]), &[1.0; 2], PushOptions::default(), &mut out)
            .await
            .map(|_| out)
    });
    let sent = node.content(1).await;
    split(&node, GROUP, LOW);
    set_outcome(&node, Some(0), &[]);
    sent.fail(ErrorKind::Unavailable);
    apply(&mut node, 2).await;
    assert_eq!(read.await.unwrap().unwrap().map(f32::to_bits), [0; 2]);
}

#[tokio::test]
async fn a_scan_finds_every_row_once_wherever_a_split_meets_it() {
    for before in 1..ROWS.len() {
        let (node, table) = one_node().await;
        let (mut scan, mut found) = (table.scan(ScanOptions::default()), Vec::new());
        while let Some(piece) = scan.next_piece().await.unwrap() {
            found.extend(piece.ids);
            if found.len() == before {
                split(&node, GROUP, LOW);
                split(&node, HIGH, 12);
            }
        }
        assert_eq!(found, ids(&ROWS), "split after {before} rows");
    }
}
