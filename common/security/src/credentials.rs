//! What a client needs for a secured cluster.

use std::fmt;
use std::path::PathBuf;

/// Names the CA certificate file.
pub const CA_VARIABLE: &str = "EVERSHARD_TLS_CA";
/// Holds a token.
pub const TOKEN_VARIABLE: &str = "EVERSHARD_TOKEN";
/// Names a token file.
pub const TOKEN_FILE_VARIABLE: &str = "EVERSHARD_TOKEN_FILE";

/// Used for `https://` addresses only: a token is never sent in plaintext.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// PEM certificates of the cluster's CA. Read for each new connection.
    pub ca_file: Option<PathBuf>,
    /// A bearer token. Takes precedence over `token_file`.
    pub token: Option<String>,
    /// A file that holds the token. Changes are picked up within a second.
    pub token_file: Option<PathBuf>,
}

impl Credentials {
    /// From `EVERSHARD_TLS_CA`, `EVERSHARD_TOKEN` and `EVERSHARD_TOKEN_FILE`.
    #[must_use]
    pub fn from_env() -> Self {
        Self::default().or_env()
    }

    /// Takes the CA and the token from the environment, each unless it is already set.
    #[must_use]
    pub fn or_env(mut self) -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        self.ca_file = self.ca_file.or_else(|| variable(CA_VARIABLE).map(PathBuf::from));
        if self.token.is_none() && self.token_file.is_none() {
            self.token = variable(TOKEN_VARIABLE).map(|token| token.to_string_lossy().into_owned());
            self.token_file = variable(TOKEN_FILE_VARIABLE).map(PathBuf::from);
        }
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("ca_file", &self.ca_file)
            .field("token", &self.token.as_ref().map(|_| "<hidden>"))
            .field("token_file", &self.token_file)
            .finish()
    }
}
