//! A node's certificate, key and CA, which can be reloaded while it runs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

use crate::error::explain;
use crate::{SecurityError, pem};

/// Only a certificate with this DNS name identifies a node, so a CA may also sign certificates for other purposes.
pub const NODE_NAME: &str = "node.evershard.internal";

/// The PEM files of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFiles {
    /// Its certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CAs that it trusts.
    pub ca: PathBuf,
}

impl NodeFiles {
    pub(crate) fn in_directory(dir: &Path) -> Self {
        NodeFiles { cert: dir.join("tls.crt"), key: dir.join("tls.key"), ca: dir.join("ca.crt") }
    }

    fn read(&self) -> Result<[String; 3], SecurityError> {
        Ok([pem::read(&self.cert)?, pem::read(&self.key)?, pem::read(&self.ca)?])
    }
}

/// What a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/2, with optional client certificates.
    Grpc,
    /// HTTP/1.1. Does not ask for a certificate, which would make browsers prompt for one.
    Http,
}

/// The certificates in use.
pub struct NodeTls {
    files: NodeFiles,
    host: String,
    loaded: RwLock<Loaded>,
}

pub(crate) struct Loaded {
    texts: [String; 3],
    client: Arc<ClientConfig>,
    grpc: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    expires_at: Option<u64>,
    authority_expires_at: Option<u64>,
}

impl NodeTls {
    /// Reads the files and checks them as a peer would. Blocks on the disk.
    ///
    /// # Errors
    /// A file is unusable, or the certificate is not a currently valid node certificate for `host`.
    pub fn load(files: NodeFiles, host: &str) -> Result<Self, SecurityError> {
        let loaded = RwLock::new(Loaded::check(&files, files.read()?, host)?);
        Ok(NodeTls { files, host: host.to_owned(), loaded })
    }

    /// Uses the files for new connections if they have changed, and returns whether they have. Blocks on the disk.
    ///
    /// # Errors
    /// As [`NodeTls::load`]. The previous certificates then stay in use.
    pub fn reload(&self) -> Result<bool, SecurityError> {
        let texts = self.files.read()?;
        if texts == self.loaded.read().texts {
            return Ok(false);
        }
        let loaded = Loaded::check(&self.files, texts, &self.host)?;
        *self.loaded.write() = loaded;
        Ok(true)
    }

    /// When the certificate, or an intermediate that it needs, expires, in Unix seconds.
    #[must_use]
    pub fn expires_at(&self) -> Option<u64> {
        self.loaded.read().expires_at
    }

    /// When the CA that signed the certificate expires, in Unix seconds.
    #[must_use]
    pub fn authority_expires_at(&self) -> Option<u64> {
        self.loaded.read().authority_expires_at
    }

    /// For accepting one connection.
    #[must_use]
    pub fn server_config(&self, protocol: Protocol) -> Arc<ServerConfig> {
        match protocol {
            Protocol::Grpc => self.loaded.read().grpc.clone(),
            Protocol::Http => self.loaded.read().http.clone(),
        }
    }

    pub(crate) fn client_config(&self) -> Arc<ClientConfig> {
        self.loaded.read().client.clone()
    }
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeTls").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Loaded {
    pub(crate) fn check(files: &NodeFiles, texts: [String; 3], host: &str) -> Result<Self, SecurityError> {
        let chain = pem::certificates(&files.cert, &texts[0])?;
        let key = PrivateKeyDer::from_pem_slice(texts[1].as_bytes())
            .map_err(|_| SecurityError::file(&files.key, "not an unencrypted PEM private key"))?;
        let roots = pem::roots(&files.ca, &texts[2])?;
        let bad_ca = |error| SecurityError::file(&files.ca, error);
        let bad_cert = |error| SecurityError::file(&files.cert, explain(&error));
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), pem::provider())
            .build()
            .map_err(bad_ca)?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), pem::provider())
            .allow_unauthenticated()
            .build()
            .map_err(bad_ca)?;

        let (own, issuers, now) = (&chain[0], &chain[1..], UnixTime::now());
        servers.verify_server_cert(own, issuers, &server_name(host)?, &[], now).map_err(bad_cert)?;
        clients.verify_client_cert(own, issuers, now).map_err(bad_cert)?;
        if !is_node(own) {
            return Err(SecurityError::file(
                &files.cert,
                format!("a node certificate needs the DNS name {NODE_NAME}"),
            ));
        }
        let expiry = |certificate: &CertificateDer<'_>| expiry_of(&*clients, certificate);
        let ends_chain = |at: &u64| clients.verify_client_cert(own, issuers, unix_time(at + 1)).is_err();
        let expires_at =
            chain.iter().filter_map(expiry).filter(|at| *at >= now.as_secs()).filter(ends_chain).min();
        let authorities = pem::certificates(&files.ca, &texts[2])?;
        let authority_expires_at =
            authorities.iter().filter(|ca| has_signed(ca, &chain)).filter_map(expiry).max();

        let server = |verifier: Arc<dyn ClientCertVerifier>, protocol: &[u8]| {
            let mut config = ServerConfig::builder_with_provider(pem::provider())
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), key.clone_key())?;
            config.alpn_protocols = vec![protocol.to_vec()];
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(Arc::new(config))
        };
        let grpc = server(clients, b"h2").map_err(bad_cert)?;
        let http = server(WebPkiClientVerifier::no_client_auth(), b"http/1.1").map_err(bad_cert)?;
        let client = pem::client_config(roots, |builder| builder.with_client_auth_cert(chain, key))
            .map_err(bad_cert)?;
        Ok(Loaded { texts, client, grpc, http, expires_at, authority_expires_at })
    }
}

fn unix_time(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// Verifying at the end of time reports the expiry date, without a second X.509 parser.
fn expiry_of(verifier: &dyn ClientCertVerifier, certificate: &CertificateDer<'_>) -> Option<u64> {
    match verifier.verify_client_cert(certificate, &[], unix_time(u64::MAX)) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Some(not_after.as_secs())
        }
        _ => None,
    }
}

fn has_signed(authority: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates([authority.clone()]);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), pem::provider()).build();
    verifier
        .is_ok_and(|verifier| verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok())
}

/// Whether a verified certificate identifies a node.
#[must_use]
pub fn is_node(certificate: &CertificateDer<'_>) -> bool {
    let (Ok(parsed), Ok(name)) = (ParsedCertificate::try_from(certificate), server_name(NODE_NAME)) else {
        return false;
    };
    verify_server_name(&parsed, &name).is_ok()
}

/// `host` is as in a URL: an IPv6 address may be in brackets.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, SecurityError> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| SecurityError::Invalid(format!("{host:?} is not a host name or an IP address")))
}
