//! Reads certificate files, and holds the TLS parameters that both sides use.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{CipherSuite, ClientConfig, ConfigBuilder, RootCertStore};

use crate::SecurityError;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Blocks on the disk.
pub(crate) fn read(path: &Path) -> Result<String, SecurityError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text))
        .map_err(|error| SecurityError::file(path, error))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(SecurityError::file(path, "larger than 1 MiB"));
    }
    Ok(without_bom(text))
}

fn without_bom(text: String) -> String {
    text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text)
}

pub(crate) async fn read_async(path: &Path) -> Result<String, SecurityError> {
    let owned = path.to_owned();
    tokio::task::spawn_blocking(move || read(&owned))
        .await
        .map_err(|error| SecurityError::file(path, error))?
}

pub(crate) fn certificates(path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, SecurityError> {
    // The parser's errors quote the input, which may be a key.
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    found
        .ok()
        .filter(|found| !found.is_empty())
        .ok_or_else(|| SecurityError::file(path, "not a PEM certificate"))
}

pub(crate) fn roots(path: &Path, text: &str) -> Result<Arc<RootCertStore>, SecurityError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path, text)? {
        roots.add(certificate).map_err(|error| SecurityError::file(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// Prefers AES-128, the cheapest cipher on CPUs with AES instructions.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

pub(crate) fn client_config(
    roots: Arc<RootCertStore>,
    identify: impl FnOnce(ConfigBuilder<ClientConfig, WantsClientCert>) -> Result<ClientConfig, rustls::Error>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let mut config = identify(builder.with_root_certificates(roots))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of the certificate.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}
