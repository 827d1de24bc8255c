//! The node's certificates and valid tokens, reloaded when their files change.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use evershard_config::ServerConfig;
use evershard_process::ticker::sleep_unless;
use evershard_security::{AccessList, Connector, NodeFiles, NodeTls, SecurityError, hash_token};
use evershard_telemetry::{Expiry, Readiness, metric_definitions as metric};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::caller::Caller;

const RELOAD_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Keyring {
    pub(super) tls: Arc<NodeTls>,
    pub(super) allow_plaintext: bool,
    access_file: PathBuf,
    /// By the hash of the token.
    callers: RwLock<HashMap<String, Caller>>,
}

impl Keyring {
    /// `None` if TLS is off. Blocks on the disk.
    pub fn load(config: &ServerConfig) -> Result<Option<Arc<Self>>, SecurityError> {
        if !config.has_tls() {
            return Ok(None);
        }
        let files = NodeFiles {
            cert: config.tls_cert.clone(),
            key: config.tls_key.clone(),
            ca: config.tls_ca.clone(),
        };
        let uri = config.advertise.parse::<tonic::transport::Uri>().unwrap_or_default();
        let keyring = Keyring {
            tls: Arc::new(NodeTls::load(files, uri.host().unwrap_or_default())?),
            allow_plaintext: config.allow_plaintext,
            access_file: config.access_file.clone(),
            callers: RwLock::default(),
        };
        keyring.reload_tokens()?;
        if keyring.allow_plaintext {
            tracing::warn!("allow_plaintext is set: anyone who connects without TLS has full access");
        }
        Ok(Some(Arc::new(keyring)))
    }

    /// For calls to other nodes.
    pub fn connector(&self) -> Connector {
        Connector::for_node(self.tls.clone(), self.allow_plaintext)
    }

    pub(super) fn find(&self, token: &str) -> Option<Caller> {
        self.callers.read().get(&hash_token(token)).cloned()
    }

    /// Reloads until `stop`. While a file is invalid, what was loaded before stays in use.
    pub async fn run(self: Arc<Self>, readiness: Readiness, stop: CancellationToken) {
        for reason in ["unauthenticated", "forbidden"] {
            metrics::counter!(metric::ACCESS_DENIED_TOTAL, "reason" => reason).increment(0);
        }
        let mut reported = Vec::new();
        loop {
            let keyring = self.clone();
            let problems = tokio::task::spawn_blocking(move || keyring.reload()).await;
            let problems = problems.unwrap_or_else(|panic| vec![panic.to_string()]);
            for problem in problems.iter().filter(|problem| !reported.contains(*problem)) {
                tracing::error!(problem, "cannot reload; the previous certificates or tokens stay in use");
            }
            metrics::gauge!(metric::TLS_RELOAD_FAILED).set(u8::from(!problems.is_empty()));
            if let Some(expires_at) = self.tls.expires_at() {
                metrics::gauge!(metric::TLS_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS).set(expires_at as f64);
                let authority = self.tls.authority_expires_at().unwrap_or(0);
                readiness.set_expiry(Expiry { certificate: expires_at, authority });
            }
            reported = problems;
            if !sleep_unless(&stop, RELOAD_EVERY).await {
                return;
            }
        }
    }

    fn reload(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (what, reloaded) in [("certificates", self.tls.reload()), ("tokens", self.reload_tokens())] {
            match reloaded {
                Ok(true) => tracing::info!(target: "audit", "reloaded the {what}"),
                Ok(false) => {}
                Err(error) => problems.push(error.to_string()),
            }
        }
        problems
    }

    /// Returns whether anything changed.
    fn reload_tokens(&self) -> Result<bool, SecurityError> {
        let list = AccessList::read(&self.access_file)?;
        let mut callers = self.callers.write();
        let mut old = std::mem::take(&mut *callers);
        let mut has_new = false;
        for grant in list.grants {
            let is_kept = old.get(&grant.sha256).is_some_and(|caller| *caller.grant() == grant);
            let kept = if is_kept { old.remove(&grant.sha256) } else { None };
            has_new |= !is_kept;
            callers.insert(grant.sha256.clone(), kept.unwrap_or_else(|| Caller::new(grant)));
        }
        old.values().for_each(Caller::revoke);
        Ok(has_new || !old.is_empty())
    }
}
