//! Accepts connections and terminates TLS.
//!
//! A node with TLS still accepts plaintext connections. The guard answers them with an error that names the cause,
//! or lets them pass for health probes and during a migration.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::extract::ConnectInfo;
use axum::serve::IncomingStream;
use evershard_security::{NodeTls, Protocol, READ_BUFFER_BYTES, WRITE_BUFFER_BYTES, is_node};
use futures_util::Stream;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::keyring::Keyring;

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
const HANDSHAKES_MAX: usize = 4096;
/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Peers reconnect several times a second, so failures are logged at most this often.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// After an accept error, such as running out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Plaintext,
    Tls,
    /// TLS with a verified node certificate.
    Node,
}

/// Where a request comes from.
#[derive(Debug, Clone)]
pub struct Origin {
    pub(super) address: SocketAddr,
    pub(super) transport: Transport,
    is_closed: Arc<AtomicBool>,
    /// Set once the connection is known to be of the server's user, or of root.
    pub(super) is_own_user: Arc<OnceLock<()>>,
}

impl Origin {
    /// The address of a gRPC caller.
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> Option<SocketAddr> {
        request.extensions().get::<ConnectInfo<Origin>>().map(|origin| origin.address)
    }

    /// Breaks the connection at its next write.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn expect_open(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }
}

pub struct Listener {
    tcp: TcpListener,
    tls: Option<Arc<NodeTls>>,
    protocol: Protocol,
    handshakes: JoinSet<Result<Connection, (SocketAddr, io::Error)>>,
    warned_at: Option<Instant>,
}

impl Listener {
    pub fn new(tcp: TcpListener, keyring: Option<&Keyring>, protocol: Protocol) -> Self {
        let tls = keyring.map(|keyring| keyring.tls.clone());
        Listener { tcp, tls, protocol, handshakes: JoinSet::new(), warned_at: None }
    }

    /// For tonic.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> {
        futures_util::stream::unfold(self, |mut listener| async {
            Some((Ok(listener.next().await), listener))
        })
    }

    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                accepted = self.tcp.accept(), if self.handshakes.len() < HANDSHAKES_MAX => {
                    let Ok((socket, address)) = accepted else {
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                        continue;
                    };
                    // Otherwise small frames wait for acknowledgements, and the p99 of a push is 40 ms.
                    let _ = socket.set_nodelay(true);
                    let Some(tls) = &self.tls else { return Connection::new(socket, address, Transport::Plaintext) };
                    let acceptor = TlsAcceptor::from(tls.server_config(self.protocol));
                    self.handshakes.spawn(async move {
                        let done = tokio::time::timeout(HANDSHAKE_WITHIN, handshake(acceptor, socket, address)).await;
                        done.unwrap_or_else(|late| Err(late.into())).map_err(|error| (address, error))
                    });
                }
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Ok(connection)) => return connection,
                    Ok(Err((from, error))) => self.report(from, &error),
                    Err(panic) => tracing::error!(%panic, "a TLS handshake panicked"),
                },
            }
        }
    }

    fn report(&mut self, from: SocketAddr, error: &io::Error) {
        let is_refusal = error.kind() == io::ErrorKind::InvalidData;
        if is_refusal && self.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(%from, %error, "a TLS handshake failed");
        }
    }
}

async fn handshake(acceptor: TlsAcceptor, socket: TcpStream, address: SocketAddr) -> io::Result<Connection> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    if first != [HANDSHAKE_RECORD] {
        return Ok(Connection::new(socket, address, Transport::Plaintext));
    }
    let socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
    let stream =
        acceptor.accept_with(socket, |session| session.set_buffer_limit(Some(WRITE_BUFFER_BYTES))).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let transport = if certificate.is_some_and(is_node) { Transport::Node } else { Transport::Tls };
    Ok(Connection::new(stream, address, transport))
}

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let connection = self.next().await;
        let address = connection.origin.address;
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

impl axum::extract::connect_info::Connected<IncomingStream<'_, Listener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.io().origin.clone()
    }
}

trait Io: AsyncRead + AsyncWrite + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Send + Sync> Io for T {}

pub struct Connection {
    io: Pin<Box<dyn Io>>,
    origin: Origin,
}

impl Connection {
    fn new(io: impl Io + 'static, address: SocketAddr, transport: Transport) -> Self {
        Connection {
            io: Box::pin(io),
            origin: Origin { address, transport, is_closed: Arc::default(), is_own_user: Arc::default() },
        }
    }
}

impl tonic::transport::server::Connected for Connection {
    /// The extension that axum uses, so that one guard serves both ports.
    type ConnectInfo = ConnectInfo<Origin>;

    fn connect_info(&self) -> Self::ConnectInfo {
        ConnectInfo(self.origin.clone())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.origin.expect_open()?;
        self.io.as_mut().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.origin.expect_open()?;
        self.io.as_mut().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
