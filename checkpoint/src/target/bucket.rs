//! Buckets: S3 and what speaks its protocol, Google Cloud Storage, Azure Blob Storage.
//!
//! What they need to be reached comes from the environment, under the names that each cloud's own tools have for it, and is in no URL.
//!
//! Not here: retries (`retry`), what is asked of a store (`put`, `get`), leaving credentials out of texts (`redact`).

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{ClientOptions, Error, ObjectStoreScheme, RetryConfig};
use url::Url;

use super::credentials::{self, Settings};
use super::failure::Failure;
use super::redact::secrets;
use super::retry::{Connector, Policy};
use super::store::{Client, Objects, Store};

/// The account is no part of `az://container/path`.
const AZURE_ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT_NAME";
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Opens a bucket, and says which path in it the URL means. Blocks on the disk.
pub(super) fn open(
    url: &Url,
    variables: &[(String, String)],
    policy: Policy,
) -> Result<(Arc<Store>, Path), String> {
    let connector = Connector { policy, activity: Arc::default() };
    let mut settings = Settings::read(url.scheme(), variables)?;
    let (client, root) = connect(url, &settings, &connector)?;
    let (url, variables, activity) = (url.clone(), variables.to_vec(), connector.activity.clone());
    let renew = move || {
        // A file that is being rewritten may be invalid. The next refusal reads it again.
        let new = Settings::read(url.scheme(), &variables).ok().filter(|new| *new != settings)?;
        let (client, _) = connect(&url, &new, &connector).ok()?;
        settings = new;
        Some(client)
    };
    Ok((Store::new(client, Some(Box::new(renew)), activity), root))
}

fn connect(url: &Url, settings: &Settings, connector: &Connector) -> Result<(Client, Path), String> {
    let secrets = secrets(&settings.variables);
    credentials::check(url.scheme(), &settings.variables)?;
    match build(url, &settings.variables, connector) {
        Ok((objects, root)) => Ok((Client { objects, secrets }, root)),
        Err(error) => Err(Failure::of(&error, &secrets).reason),
    }
}

/// Sets what the variables of a cloud say; what the builder does not know is somebody else's.
macro_rules! configured {
    ($builder:ty, $start:literal, $url:expr, $variables:expr, $connector:expr) => {{
        let options =
            ClientOptions::new().with_timeout($connector.policy.timeout).with_connect_timeout(CONNECT_WITHIN);
        let builder = <$builder>::new()
            .with_url($url.as_str())
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector($connector.clone())
            .with_client_options(options);
        let mine = $variables.iter().filter(|(name, _)| name.starts_with($start));
        mine.fold(builder, |builder, (name, value)| match name.to_ascii_lowercase().parse() {
            Ok(key) => builder.with_config(key, value),
            Err(_) => builder,
        })
    }};
}

fn build(
    url: &Url,
    variables: &[(String, String)],
    connector: &Connector,
) -> object_store::Result<(Objects, Path)> {
    let (scheme, path) = ObjectStoreScheme::parse(url)?;
    let store: Objects = match scheme {
        ObjectStoreScheme::AmazonS3 => {
            Arc::new(configured!(AmazonS3Builder, "AWS_", url, variables, connector).build()?)
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            Arc::new(configured!(GoogleCloudStorageBuilder, "GOOGLE_", url, variables, connector).build()?)
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let mut builder = configured!(MicrosoftAzureBuilder, "AZURE_", url, variables, connector);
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
