//! Errors about certificates and tokens. None of them contains a secret.

use std::path::{Path, PathBuf};

use rustls::CertificateError;

/// Starts the message of every error that reports rejected credentials.
pub const DENIED: &str = "access denied: ";

/// Security settings that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// A file cannot be read or written, or its content is invalid.
    #[error("{}: {problem}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// An invalid argument or a missing setting.
    #[error("{0}")]
    Invalid(String),
    /// The TLS handshake was refused by either side.
    #[error("{}", explain(.0))]
    Handshake(rustls::Error),
}

impl SecurityError {
    pub(crate) fn file(path: &Path, problem: impl ToString) -> Self {
        SecurityError::File { path: path.to_owned(), problem: problem.to_string() }
    }
}

pub(crate) fn explain(error: &rustls::Error) -> String {
    use CertificateError::{BadSignature, ExpiredContext, NotValidYetContext, UnknownIssuer};
    let date = |at: &rustls::pki_types::UnixTime| {
        let at = time::OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(at.as_secs());
        format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute())
    };
    match error {
        rustls::Error::InvalidCertificate(ExpiredContext { not_after, .. }) => {
            format!("the certificate expired on {}", date(not_after))
        }
        rustls::Error::InvalidCertificate(NotValidYetContext { not_before, .. }) => {
            format!("the certificate is not valid before {}; check the clock", date(not_before))
        }
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "the certificate is not signed by the configured CA".to_owned()
        }
        rustls::Error::InvalidCertificate(other) => format!("wrong certificate: {other}"),
        rustls::Error::InconsistentKeys(_) => "the certificate does not match the private key".to_owned(),
        rustls::Error::InvalidMessage(_) => "the server does not speak TLS; use http://".to_owned(),
        other => format!("TLS: {other}"),
    }
}
