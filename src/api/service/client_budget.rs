//! Limits the memory that a node holds for client requests and their replies.

use std::sync::Arc;
use std::time::Duration;

use evershard_proto::v1::ErrorKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::RequestError;
use crate::access::{Tenant, Turn};

/// For room, by a call that is not on a stream.
const CALL_WAITS: Duration = Duration::from_secs(5);

/// What a node holds for its clients at the most.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientBounds {
    /// Bytes in flight for one stream: requests being answered, and their replies until they are sent. At most `u32::MAX`.
    pub(crate) stream_bytes: usize,
    /// The same for all streams and single calls together. At most `u32::MAX`.
    pub(crate) node_bytes: usize,
    /// How long a client may leave replies lying before its stream ends.
    pub(crate) reply_patience: Duration,
}

#[derive(Clone)]
pub(crate) struct ClientBudget {
    pub(super) bounds: ClientBounds,
    /// What all streams and single calls of the node have in flight.
    node_budget: Arc<Semaphore>,
    /// What pulls that wait for the disk may take of it, over all clients: half of what one client may have, so that a slow disk
    /// leaves room for all that needs none, in the same stream too.
    cold_budget: Arc<Semaphore>,
    /// What pushes that wait for a busy shard may take of it, so that the other shards stay reachable.
    waiting_budget: Arc<Semaphore>,
    /// For the requests of pulls that wait for a BSP step. They take nothing of the other budgets until they can be answered.
    early_budget: Arc<Semaphore>,
    stop: CancellationToken,
}

impl ClientBudget {
    pub(crate) fn new(bounds: ClientBounds, stop: CancellationToken) -> Self {
        let node_budget = Arc::new(Semaphore::new(bounds.node_bytes));
        let cold_budget = Arc::new(Semaphore::new(cold_bytes(&bounds)));
        let waiting_budget = Arc::new(Semaphore::new(bounds.node_bytes / 4 * 3));
        let early_budget = Arc::new(Semaphore::new(bounds.node_bytes / 4));
        ClientBudget { bounds, node_budget, cold_budget, waiting_budget, early_budget, stop }
    }

    /// Waits, for a while, until the node has room for a single call: such a call has no stream that could stand still instead.
    pub(super) async fn admit_call(
        &self,
        tenant: &Tenant,
        cost: usize,
    ) -> Result<(OwnedSemaphorePermit, Turn), RequestError> {
        let turn = tenant.turn(cost).await;
        match tokio::time::timeout(CALL_WAITS, self.admit_to_node(cost)).await {
            Ok(Some(admitted)) => Ok((admitted, turn)),
            Ok(None) => {
                Err(RequestError::new(ErrorKind::Unavailable, "the node is shutting down").retry_soon())
            }
            Err(_) => {
                let what =
                    "the node has reached its memory limit for client requests (node_in_flight_bytes): retry";
                Err(RequestError::new(ErrorKind::Exhausted, what).retry_soon())
            }
        }
    }

    /// Waits until the node has room for `cost` bytes; `None` when it is shutting down.
    pub(super) async fn admit_to_node(&self, cost: usize) -> Option<OwnedSemaphorePermit> {
        // In the order of asking: a large request is not passed by small ones for ever.
        let admitted =
            Arc::clone(&self.node_budget).acquire_many_owned(permits(cost, self.bounds.node_bytes));
        tokio::select! {
            () = self.stop.cancelled() => None,
            admitted = admitted => admitted.ok(),
        }
    }

    /// Lets a push wait for its shard, unless too many wait already.
    pub(super) fn admit_waiting(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.waiting_budget).try_acquire_many_owned(permits(bytes, self.bounds.node_bytes)).ok()
    }

    /// Room for a pull that must wait for a BSP step.
    pub(super) fn admit_early(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        let permits = permits(bytes, self.bounds.node_bytes / 4);
        Arc::clone(&self.early_budget).try_acquire_many_owned(permits).map_err(|_| {
            let what = "pulls waiting for a step have reached their memory limit (a quarter of \
                 node_in_flight_bytes): retry";
            RequestError::new(ErrorKind::Exhausted, what).retry_soon()
        })
    }

    /// Room for a pull that must wait for the disk.
    pub(super) fn admit_cold(&self, bytes: usize, group: u64) -> Result<OwnedSemaphorePermit, RequestError> {
        let permits = permits(bytes, cold_bytes(&self.bounds));
        Arc::clone(&self.cold_budget).try_acquire_many_owned(permits).map_err(|_| {
            let what = "pulls waiting for the disk have reached their memory limit (half of \
                 stream_in_flight_bytes): retry";
            RequestError::new(ErrorKind::Exhausted, what).in_group(group).retry_soon()
        })
    }
}

/// What a request of `cost` bytes takes of a bound: at least 1 KiB, so that empty ones are bounded too; one that is larger
/// than the bound goes alone.
pub(super) fn permits(cost: usize, bound: usize) -> u32 {
    // Fits: bounds are at most what a semaphore can count.
    cost.max(1024).min(bound) as u32
}

/// Room for pulls that wait for the disk.
fn cold_bytes(bounds: &ClientBounds) -> usize {
    bounds.node_bytes.min(bounds.stream_bytes) / 2
}

/// Caps a setting at what a semaphore can count.
pub(super) fn countable(bytes: u64) -> usize {
    usize::try_from(bytes.min(u32::MAX.into())).unwrap_or(usize::MAX)
}
