//! Opens channels: with TLS for `https://` addresses, in plaintext otherwise.

use std::sync::Arc;
use std::task::{Context, Poll};

use evershard_mutants::Mutant;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, DuplexStream};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::{Endpoint, Uri};

use crate::addresses::AnsweringFirst;
use crate::channel::{Bearer, IdentityCheck, status_of};
use crate::node_tls::server_name;
use crate::resolver::Resolver;
use crate::{
    CA_VARIABLE, Channel, Credentials, NodeTls, READ_BUFFER_BYTES, SecurityError, WRITE_BUFFER_BYTES, pem,
};

/// Stands in for TCP on the way to one server.
pub trait Tunnel: std::fmt::Debug + Send + Sync {
    /// A new connection to that server.
    fn open(&self) -> BoxFuture<DuplexStream, StdError>;
}

/// Sees the TCP connections of a channel.
pub trait SocketObserver: std::fmt::Debug + Send + Sync {
    /// Called for each new connection, before its first byte.
    fn connected(&self, socket: &TcpStream);
}

/// Cheap to clone. The default has no credentials.
#[derive(Debug, Clone)]
pub struct Connector {
    identity: Identity,
    resolver: Resolver,
    namespace: Option<Arc<str>>,
    tunnel: Option<Arc<dyn Tunnel>>,
    observer: Option<Arc<dyn SocketObserver>>,
    identity_check: Option<Arc<dyn IdentityCheck>>,
}

#[derive(Debug, Clone)]
enum Identity {
    Client(Arc<Bearer>),
    Node { tls: Arc<NodeTls>, allow_plaintext: bool },
}

impl Default for Connector {
    fn default() -> Self {
        Self::for_client(Credentials::default())
    }
}

impl Connector {
    /// Authenticates with a token.
    #[must_use]
    pub fn for_client(credentials: Credentials) -> Self {
        Connector {
            identity: Identity::Client(Arc::new(Bearer::new(credentials))),
            resolver: Resolver::default(),
            namespace: None,
            tunnel: None,
            observer: None,
            identity_check: None,
        }
    }

    /// Authenticates with the node's certificate. Without `allow_plaintext` it also uses TLS for `http://`
    /// addresses, which a cluster may have stored before it was secured.
    #[must_use]
    pub fn for_node(tls: Arc<NodeTls>, allow_plaintext: bool) -> Self {
        Connector {
            identity: Identity::Node { tls, allow_plaintext },
            resolver: Resolver::default(),
            namespace: None,
            tunnel: None,
            observer: None,
            identity_check: None,
        }
    }

    /// Makes every call select `namespace`, or the whole cluster for `*`.
    ///
    /// The reply of a server without namespaces becomes `PERMISSION_DENIED`. That server has run the call by then,
    /// so start with a read.
    #[must_use]
    pub fn in_namespace(self, namespace: &str) -> Self {
        Connector { namespace: (namespace != "default").then(|| namespace.into()), ..self }
    }

    /// Sends the bytes of its connections through `tunnel`. TLS still ends at the server.
    #[must_use]
    pub fn through(self, tunnel: Arc<dyn Tunnel>) -> Self {
        Connector { tunnel: Some(tunnel), ..self }
    }

    /// Shows its TCP connections to `observer`.
    #[must_use]
    pub fn observed_by(self, observer: Arc<dyn SocketObserver>) -> Self {
        Connector { observer: Some(observer), ..self }
    }

    /// Passes the headers of all calls and replies through `check`.
    #[must_use]
    pub fn checked_by(self, check: Arc<dyn IdentityCheck>) -> Self {
        Connector { identity_check: Some(check), ..self }
    }

    /// A channel that connects on first use, and again after a failure.
    #[must_use]
    pub fn lazy(&self, endpoint: &Endpoint) -> Channel {
        let inner = endpoint.connect_with_connector_lazy(Dialer(self.clone()));
        let host = (self.resolver.clone(), host_of(endpoint).to_owned());
        Channel { host: self.tunnel.is_none().then(|| Arc::new(host)), ..self.channel(endpoint, inner) }
    }

    /// Connects now.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the handshake is refused, `UNAVAILABLE` if there is no connection.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, Status> {
        if self.tunnel.is_none() {
            let prepared = self.resolver.prepare(host_of(endpoint)).await;
            prepared.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        let inner = endpoint.connect_with_connector(Dialer(self.clone())).await;
        Ok(self.channel(endpoint, inner.map_err(status_of)?))
    }

    /// A bare TCP connection. The caller sets the deadline.
    ///
    /// # Errors
    /// The name does not resolve, or no address accepts.
    pub async fn socket(&self, uri: Uri) -> Result<TcpStream, StdError> {
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
        let mut tcp =
            HttpConnector::new_with_resolver(AnsweringFirst { resolver: self.resolver.clone(), port });
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let socket = tcp.call(uri).await?.into_inner();
        if let Some(observer) = &self.observer {
            observer.connected(&socket);
        }
        Ok(socket)
    }

    fn uses_tls(&self, uri: &Uri) -> bool {
        matches!(self.identity, Identity::Node { allow_plaintext: false, .. })
            || uri.scheme_str() == Some("https")
    }

    fn channel(&self, endpoint: &Endpoint, inner: tonic::transport::Channel) -> Channel {
        let bearer = match &self.identity {
            Identity::Client(bearer) if self.uses_tls(endpoint.uri()) => Some(bearer.clone()),
            Identity::Client(_) | Identity::Node { .. } => None,
        };
        Channel {
            inner,
            bearer,
            host: None,
            namespace: self.namespace.clone(),
            failures: None,
            detector: None,
            identity_check: self.identity_check.clone(),
        }
    }

    async fn transport(&self, uri: Uri) -> Result<Box<dyn Io>, StdError> {
        Ok(match &self.tunnel {
            Some(tunnel) => Box::new(tunnel.open().await?),
            None => Box::new(self.socket(uri).await?),
        })
    }

    async fn dial(&self, uri: Uri) -> Result<Box<dyn Io>, StdError> {
        if !self.uses_tls(&uri) || (Mutant::RelaySkipsTls.is_on() && self.tunnel.is_some()) {
            return self.transport(uri).await;
        }
        let (config, name) = (self.identity.config().await?, server_name(uri.host().unwrap_or_default())?);
        let socket = BufReader::with_capacity(READ_BUFFER_BYTES, self.transport(uri).await?);
        let widen =
            |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
        match TlsConnector::from(config).connect_with(name, socket, widen).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(match error.downcast::<rustls::Error>() {
                Ok(refused) => SecurityError::Handshake(refused).into(),
                Err(broken) => broken.into(),
            }),
        }
    }
}

fn host_of(endpoint: &Endpoint) -> &str {
    endpoint.uri().host().unwrap_or_default()
}

impl Identity {
    async fn config(&self) -> Result<Arc<ClientConfig>, SecurityError> {
        let credentials = match self {
            Identity::Node { tls, .. } => return Ok(tls.client_config()),
            Identity::Client(bearer) => &bearer.credentials,
        };
        let path = credentials.ca_file.as_ref().ok_or_else(|| {
            SecurityError::Invalid(format!("https:// needs the cluster's CA certificate: set {CA_VARIABLE}"))
        })?;
        let roots = pem::roots(path, &pem::read_async(path).await?)?;
        pem::client_config(roots, |builder| Ok(builder.with_no_client_auth()))
            .map_err(SecurityError::Handshake)
    }
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Makes connections with the current certificates. tonic's own TLS settings cannot be reloaded.
struct Dialer(Connector);

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Io>>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.0.clone();
        Box::pin(async move { connector.dial(uri).await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::{Authority, Protocol};

    /// Opens once.
    #[derive(Debug)]
    struct Pipe(Mutex<Option<DuplexStream>>);

    impl Tunnel for Pipe {
        fn open(&self) -> BoxFuture<DuplexStream, StdError> {
            Box::pin(std::future::ready(Ok(self.0.lock().take().unwrap())))
        }
    }

    #[tokio::test]
    async fn a_relayed_connection_has_tls_up_to_the_server() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::at(dir.path());
        authority.prepare_loopback().unwrap();
        let node = NodeTls::load(authority.node_files("127.0.0.1"), "127.0.0.1").unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let connector = Connector::for_client(authority.credentials("train"))
            .through(Arc::new(Pipe(Mutex::new(Some(near)))));
        let client = async {
            let mut stream = connector.dial(Uri::from_static("https://127.0.0.1:1")).await.unwrap();
            stream.write_all(b"a token").await.unwrap();
            stream.flush().await.unwrap();
            stream
        };
        let server = async {
            let accepted = TlsAcceptor::from(node.server_config(Protocol::Grpc)).accept(far).await;
            let (mut stream, mut received) = (accepted.expect("the relay carries TLS"), [0; 7]);
            stream.read_exact(&mut received).await.unwrap();
            received
        };
        let both = tokio::time::timeout(Duration::from_mins(1), async { tokio::join!(client, server) });
        assert_eq!(&both.await.unwrap().1, b"a token");
    }
}
