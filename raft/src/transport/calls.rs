//! Calls between nodes that travel on the log lane, beside the entries.
//!
//! They are for messages on the critical path of a write: a unary gRPC call costs several times as much as a frame on an
//! open stream. The bytes are opaque here.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use futures_util::future::BoxFuture;

use super::{Body, FrameKind, Lane, Refusal, Target, Transport, TransportError};
use crate::type_config::{Peer, Runtime};

/// The deadline of a call, on both sides.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// A frame above the message limit would break the lane for all groups.
const CALL_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1024;

/// Answers the calls to a node. A call may arrive more than once.
pub trait CallHandler: Send + Sync + 'static {
    /// The reply to `request`.
    fn call(&self, request: Bytes) -> BoxFuture<'_, Bytes>;
}

/// Where a node's handler is registered. Clones share it.
#[derive(Clone, Default)]
pub struct CallSlot(Arc<OnceLock<Weak<dyn CallHandler>>>);

impl CallSlot {
    /// Registers `handler` for as long as the caller keeps it. Only the first one counts.
    pub fn fill(&self, handler: &Arc<dyn CallHandler>) {
        self.0.get_or_init(|| Arc::downgrade(handler));
    }

    pub(crate) async fn answer<RT: Runtime>(&self, request: Bytes) -> Result<Bytes, Refusal> {
        let handler = self.0.get().and_then(Weak::upgrade).ok_or(Refusal::Absent)?;
        RT::timeout(CALL_WITHIN, handler.call(request)).await.map_err(|_| Refusal::Busy)
    }
}

/// Calls the handler of another node.
pub(crate) async fn call<RT: Runtime>(
    transport: &dyn Transport,
    peer: Peer,
    request: Bytes,
) -> Result<Bytes, TransportError> {
    if request.len() > CALL_BYTES_MAX {
        return Err(TransportError::Full { peer, lane: Lane::Log });
    }
    let target = Target { peer, group: 0, replica: 0 };
    let reply = transport.call(&target, Lane::Log, FrameKind::Call, Body::ready(request));
    RT::timeout(CALL_WITHIN, reply).await.unwrap_or_else(|_| {
        Err(TransportError::Unreachable {
            peer: target.peer,
            reason: format!("no reply within {CALL_WITHIN:?}"),
        })
    })
}
