//! What both ends of `LinkService` share: the size of a probe, and the byte pump of a tunnel.

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use crate::v1::{ProbeRequest, TunnelBytes};

/// Metadata of `Tunnel`: the registered address of the node to connect to.
pub const RELAY_METADATA: &str = "evershard-relay-to";
/// Messages that one direction of a tunnel queues.
pub const TUNNEL_QUEUE: usize = 4;
const CHUNK_BYTES: usize = 128 << 10;
/// More than a jumbo frame, and less than TCP's initial window.
static PADDING: [u8; 10 << 10] = [0; _];

/// A probe that fills at least one packet in each direction.
#[must_use]
pub fn full_size_probe() -> ProbeRequest {
    ProbeRequest { padding: Bytes::from_static(&PADDING) }
}

/// Whether a failed probe still shows that the other end can be reached, because it refused the caller's credentials.
#[must_use]
pub fn is_answer(status: &Status) -> bool {
    matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
}

/// Copies between a connection and a tunnel until either ends.
pub async fn carry(
    connection: impl AsyncRead + AsyncWrite,
    mut incoming: Streaming<TunnelBytes>,
    outgoing: mpsc::Sender<TunnelBytes>,
) {
    let (mut reader, mut writer) = tokio::io::split(connection);
    let receive = async {
        while let Ok(Some(chunk)) = incoming.message().await
            && writer.write_all(&chunk.bytes).await.is_ok()
        {}
    };
    let send = async {
        let mut buffer = BytesMut::new();
        while let Ok(room) = outgoing.reserve().await {
            buffer.reserve(CHUNK_BYTES);
            let Ok(1..) = reader.read_buf(&mut buffer).await else { return };
            room.send(TunnelBytes { bytes: buffer.split().freeze() });
        }
    };
    tokio::select! {
        () = receive => {}
        () = send => {}
    }
}
