//! Buckets: S3 and what speaks its protocol, Google Cloud Storage, Azure Blob Storage.
//!
//! What they need to be reached comes from the environment, under the names that each cloud's own tools have for it, and is in no URL.
//!
//! Invariants:
//! - a request that fails in passing is made again, and gives up within a bound;
//! - no request lasts longer than the marks of a target stay young (`super::marks`).
//!
//! Not here: what is asked of a store (`put`, `get`), leaving credentials out of texts (`redact`).

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, Error, ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

use super::timeouts;

/// The account is no part of `az://container/path`.
const AZURE_ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";

/// How long is waited, and for what.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    /// Further tries of a request.
    pub(super) retries: usize,
    /// Between two tries, at first: it grows up to a hundred times that.
    pub(super) pause: Duration,
    /// One try, its body included: 8 MiB at most.
    pub(super) request: Duration,
}

impl Patience {
    pub(super) fn new(variables: &[(String, String)]) -> Self {
        Patience { retries: 40, pause: Duration::from_millis(100), request: timeouts::request(variables) }
    }

    fn retry(self) -> RetryConfig {
        let backoff = BackoffConfig { init_backoff: self.pause, max_backoff: self.pause * 100, base: 3.0 };
        // The window starts with the first attempt, so it must outlast one that stalls.
        RetryConfig {
            backoff,
            max_retries: self.retries,
            retry_timeout: self.request.saturating_add(timeouts::RETRY_MARGIN),
        }
    }

    fn client(self) -> ClientOptions {
        ClientOptions::new().with_timeout(self.request).with_connect_timeout(Duration::from_secs(5))
    }
}

/// Sets what the variables of a cloud say; what the builder does not know is somebody else's.
macro_rules! configured {
    ($builder:ty, $start:literal, $url:expr, $variables:expr, $patience:expr) => {{
        let builder = <$builder>::new()
            .with_url($url.as_str())
            .with_retry($patience.retry())
            .with_client_options($patience.client());
        let mine = $variables.iter().filter(|(name, _)| name.starts_with($start));
        mine.fold(builder, |builder, (name, value)| match name.to_ascii_lowercase().parse() {
            Ok(key) => builder.with_config(key, value),
            Err(_) => builder,
        })
    }};
}

/// Opens a bucket, and says which path in it the URL means.
pub(super) fn open(
    url: &Url,
    variables: &[(String, String)],
    patience: Patience,
) -> object_store::Result<(Arc<dyn ObjectStore>, Path)> {
    // Whoever else uses TLS in this process may have chosen already: that is as well.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let (scheme, path) = ObjectStoreScheme::parse(url)?;
    let store: Arc<dyn ObjectStore> = match scheme {
        ObjectStoreScheme::AmazonS3 => {
            Arc::new(configured!(AmazonS3Builder, "AWS_", url, variables, patience).build()?)
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            Arc::new(configured!(GoogleCloudStorageBuilder, "GOOGLE_", url, variables, patience).build()?)
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let mut builder = configured!(MicrosoftAzureBuilder, "AZURE_", url, variables, patience);
            // Of machines that have an identity of their own.
            if let Some((_, endpoint)) = variables.iter().find(|(name, _)| name == "IDENTITY_ENDPOINT") {
                builder = builder.with_msi_endpoint(endpoint);
            }
            let is_account = |(name, _): &(String, String)| name.eq_ignore_ascii_case(AZURE_ACCOUNT);
            let named = |error| match url.scheme() {
                "az" | "azure" | "adl" if !variables.iter().any(is_account) => {
                    let source = format!("the storage account is not known: set {AZURE_ACCOUNT}").into();
                    Error::Generic { store: "Azure", source }
                }
                _ => error,
            };
            Arc::new(builder.build().map_err(named)?)
        }
        _ => {
            let source = "the scheme must be file://, s3://, gs:// or az://".into();
            return Err(Error::Generic { store: "URL", source });
        }
    };
    Ok((store, path))
}
