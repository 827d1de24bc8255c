//! The gRPC handlers of `LinkService`: answers probes, and relays clients' connections to other nodes.

use std::sync::Arc;

use derive_new::new;
use evershard_node::error::RequestError;
use evershard_node::peer::{Links, PeerClients};
use evershard_node::replica::MetaView;
use evershard_proto::link::{RELAY_METADATA, TUNNEL_QUEUE, carry};
use evershard_proto::v1::link_service_server::LinkService;
use evershard_proto::v1::{ErrorKind, ProbeReply, ProbeRequest, TunnelBytes};
use futures_util::stream::{BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use crate::access::Origin;
use crate::service_macro::service;

#[derive(new)]
pub(super) struct LinkHandler {
    peers: Arc<PeerClients>,
    links: Arc<Links>,
    view: Arc<MetaView>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

service!(
    impl LinkService for LinkHandler {
        type TunnelStream = BoxStream<'static, Result<TunnelBytes, Status>>;

        async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
            let padding = request.into_inner().padding;
            Ok(Response::new(ProbeReply {
                padding,
                unreached: self.links.unreached(),
                lossy: self.links.lossy(),
            }))
        }

        async fn tunnel(
            &self,
            request: Request<Streaming<TunnelBytes>>,
        ) -> Result<Response<BoxStream<'static, Result<TunnelBytes, Status>>>, Status> {
            let (state, wanted) = (self.view.meta_state(), request.metadata().get(RELAY_METADATA));
            let node = state.nodes.iter().find(|node| wanted.is_some_and(|wanted| *wanted == node.address));
            let node = node.ok_or_else(|| {
                RequestError::new(ErrorKind::Invalid, "a node relays only to the registered address of a node")
            })?;
            if self.links.unreached().contains(&node.id) {
                let what = format!("this node does not reach node {} either", node.id);
                return Err(RequestError::new(ErrorKind::Unavailable, what).into());
            }
            let client = Origin::of(&request).ok_or_else(|| Status::internal("the caller has no address"))?;
            let socket = self.peers.socket(&node.address).await?;
            let listed = self.links.open_tunnel(client.ip(), node.id).ok_or_else(|| {
                RequestError::new(ErrorKind::Exhausted, "this node relays for too many connections")
            })?;
            let (outgoing, queued) = mpsc::channel(TUNNEL_QUEUE);
            self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(async move {
                carry(socket, request.into_inner(), outgoing).await;
                drop(listed);
            }));
            Ok(Response::new(ReceiverStream::new(queued).map(Ok).boxed()))
        }
    }
);
