//! Opens channels: with TLS for `https://` addresses, in plaintext otherwise.

use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::{Endpoint, Uri};

use crate::channel::{Bearer, status_of};
use crate::node_tls::server_name;
use crate::resolver::Resolver;
use crate::{
    CA_VARIABLE, Channel, Credentials, NodeTls, READ_BUFFER_BYTES, SecurityError, WRITE_BUFFER_BYTES, pem,
};

/// Cheap to clone. The default has no credentials.
#[derive(Debug, Clone)]
pub struct Connector {
    identity: Identity,
    resolver: Resolver,
    namespace: Option<Arc<str>>,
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

    /// A channel that connects on first use, and again after a failure.
    #[must_use]
    pub fn lazy(&self, endpoint: &Endpoint) -> Channel {
        let (bearer, inner) = match self.dialer(endpoint) {
            Some(dialer) => (self.bearer(), endpoint.connect_with_connector_lazy(dialer)),
            None => (None, endpoint.connect_with_connector_lazy(self.tcp())),
        };
        let host = Some(Arc::new((self.resolver.clone(), host_of(endpoint).to_owned())));
        Channel { inner, bearer, host, namespace: self.namespace.clone() }
    }

    /// Connects now.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the handshake is refused, `UNAVAILABLE` if there is no connection.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, Status> {
        self.resolver
            .prepare(host_of(endpoint))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let (bearer, connected) = match self.dialer(endpoint) {
            Some(dialer) => (self.bearer(), endpoint.connect_with_connector(dialer).await),
            None => (None, endpoint.connect_with_connector(self.tcp()).await),
        };
        Ok(Channel {
            bearer,
            inner: connected.map_err(status_of)?,
            host: None,
            namespace: self.namespace.clone(),
        })
    }

    fn tcp(&self) -> HttpConnector<Resolver> {
        let mut tcp = HttpConnector::new_with_resolver(self.resolver.clone());
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp
    }

    fn dialer(&self, endpoint: &Endpoint) -> Option<Dialer> {
        let is_strict = matches!(self.identity, Identity::Node { allow_plaintext: false, .. });
        (is_strict || endpoint.uri().scheme_str() == Some("https"))
            .then(|| Dialer(self.identity.clone(), self.tcp()))
    }

    fn bearer(&self) -> Option<Arc<Bearer>> {
        match &self.identity {
            Identity::Client(bearer) => Some(bearer.clone()),
            Identity::Node { .. } => None,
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

/// Makes TLS connections with the current certificates. tonic's own TLS settings cannot be reloaded.
struct Dialer(Identity, HttpConnector<Resolver>);

impl Service<Uri> for Dialer {
    type Response = TokioIo<TlsStream<BufReader<TcpStream>>>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (identity, mut tcp) = (self.0.clone(), self.1.clone());
        Box::pin(async move {
            let (config, name) = (identity.config().await?, server_name(uri.host().unwrap_or_default())?);
            let socket = BufReader::with_capacity(READ_BUFFER_BYTES, tcp.call(uri).await?.into_inner());
            let widen =
                |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
            match TlsConnector::from(config).connect_with(name, socket, widen).await {
                Ok(stream) => Ok(TokioIo::new(stream)),
                Err(error) => Err(match error.downcast::<rustls::Error>() {
                    Ok(refused) => SecurityError::Handshake(refused).into(),
                    Err(broken) => broken.into(),
                }),
            }
        })
    }
}
