//! Calls between nodes on the log lane.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_raft::CallHandler;
use evershard_raft::transport::{Refusal, TransportError};
use futures_util::future::BoxFuture;

use crate::support::cluster::{Cluster, GROUP};

/// Replies with its node's id and the request. Never replies to an empty one.
struct Echo(u8);

impl CallHandler for Echo {
    fn call(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        if request.is_empty() {
            return Box::pin(std::future::pending());
        }
        Box::pin(std::future::ready([&[self.0], &request[..]].concat().into()))
    }
}

fn serve(cluster: &Cluster, node: u8) -> Arc<dyn CallHandler> {
    let handler: Arc<dyn CallHandler> = Arc::new(Echo(node));
    cluster.nodes[&node.into()].registry.options().calls.fill(&handler);
    handler
}

async fn call(cluster: &Cluster, to: u64, request: &[u8]) -> Result<Bytes, TransportError> {
    cluster.nodes[&1].registry.call(cluster.peers[&to].clone(), request.to_vec().into()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_reaches_the_handler_of_its_node() {
    let cluster = Cluster::start(3, &[GROUP], |_| ()).await;
    let _handlers = [serve(&cluster, 1), serve(&cluster, 2)];
    assert_eq!(call(&cluster, 1, &[7]).await.unwrap()[..], [1, 7]);
    assert_eq!(call(&cluster, 2, &[8]).await.unwrap()[..], [2, 8]);
    let unserved = call(&cluster, 3, &[9]).await;
    assert_matches!(unserved, Err(TransportError::Refused { refusal: Refusal::Absent, .. }), "{unserved:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_and_oversized_calls_do_not_hold_up_the_lane() {
    let cluster = Cluster::start(2, &[GROUP], |_| ()).await;
    let _handler = serve(&cluster, 2);
    let oversized = call(&cluster, 2, &vec![1; MESSAGE_BYTES_MAX]).await;
    assert_matches!(oversized, Err(TransportError::Full { .. }));

    // More than a lane has room for. The surplus is refused, where waiting would block the entries behind it.
    let stuck = (0..1100).map(|_| Box::pin(call(&cluster, 2, &[])));
    let (first, _, _waiting) = futures_util::future::select_all(stuck).await;
    assert_matches!(first, Err(TransportError::Refused { refusal: Refusal::Busy, .. }));
    let another = call(&cluster, 2, &[1]).await;
    assert_matches!(another, Err(TransportError::Refused { refusal: Refusal::Busy, .. }));
    assert_eq!(cluster.add(GROUP, 5).await, 5);
}
