//! Opening a target.

use std::num::NonZeroU64;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use url::{ParseError, Url};

use super::error::reason;
use super::redact::{environment, hide, secrets};
use super::{Rate, Target, TargetError};

/// How a target is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TargetOptions {
    /// Creates a directory that does not exist. A bucket must.
    pub create: bool,
    /// Holds uploads and downloads to so many bytes a second.
    pub bytes_per_second: Option<NonZeroU64>,
}

const NO_PATH: &str = "it names no absolute path";

/// In `abfss://container@account...` the user part is the container.
fn has_credentials(url: &Url) -> bool {
    url.password().is_some() || !(url.username().is_empty() || matches!(url.scheme(), "abfs" | "abfss"))
}

/// A URL without credentials; or what is wrong with it.
fn parse(text: &str, shown: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| match error {
        ParseError::RelativeUrlWithoutBase if text.starts_with('/') => {
            format!("a directory is named as file://{shown}")
        }
        ParseError::RelativeUrlWithoutBase => "it does not begin with file://, s3:// or the like".to_owned(),
        error => error.to_string(),
    })?;
    if has_credentials(&url) || url.query().is_some() {
        return Err("credentials and options come from the environment, not with the URL".into());
    }
    Ok(url)
}

/// Without a password, and without what stands behind a question mark.
fn shown(url: &str, secrets: &[String]) -> String {
    let Ok(mut url) = Url::parse(url) else { return hide(url, secrets) };
    url.set_query(None);
    url.set_fragment(None);
    if has_credentials(&url) {
        // A URL that can have a user can do without.
        let _ = (url.set_username(""), url.set_password(None));
    }
    url.to_string()
}

pub(super) fn check_url(text: &str) -> Result<(), TargetError> {
    let shown = shown(text, &secrets(&environment()));
    let bad = |reason: String| TargetError::Url { url: shown.clone(), reason };
    let url = parse(text, &shown).map_err(bad)?;
    if url.scheme() == "file" && url.to_file_path().is_err() {
        return Err(bad(NO_PATH.into()));
    }
    Ok(())
}

pub(super) fn open_or_create(
    text: &str,
    options: TargetOptions,
    variables: &[(String, String)],
) -> Result<Target, TargetError> {
    let shown = shown(text, &secrets(variables));
    let bad = |reason: String| TargetError::Url { url: shown.clone(), reason };
    let url = parse(text, &shown).map_err(bad)?;
    #[cfg(feature = "clouds")]
    let variables = &super::credentials::resolve(url.scheme(), variables).map_err(bad)?;
    let secrets = secrets(variables);
    let of_store = |store, root, directory| Target {
        store,
        root,
        url: shown.as_str().into(),
        directory,
        rate: options.bytes_per_second.map(|rate| Arc::new(Rate::new(rate))),
        bytes_read: Arc::default(),
        secrets: secrets.clone().into(),
    };
    if url.scheme() != "file" {
        let (store, root) = bucket(&url, variables, &secrets).map_err(bad)?;
        return Ok(of_store(store, root, None));
    }
    let directory = url.to_file_path().map_err(|()| bad(NO_PATH.into()))?;
    if options.create {
        std::fs::create_dir_all(&directory).map_err(|error| bad(error.to_string()))?;
    }
    let store = LocalFileSystem::new_with_prefix(&directory)
        .map_err(|error| bad(reason(&error, &secrets)))?
        .with_fsync(true);
    Ok(of_store(Arc::new(store), Path::default(), Some(directory.into())))
}

type Bucket = (Arc<dyn ObjectStore>, Path);

#[cfg(feature = "clouds")]
fn bucket(url: &Url, variables: &[(String, String)], secrets: &[String]) -> Result<Bucket, String> {
    super::bucket::open(url, variables, super::bucket::Patience::new(variables))
        .map_err(|error| reason(&error, secrets))
}

#[cfg(not(feature = "clouds"))]
fn bucket(url: &Url, _: &[(String, String)], _: &[String]) -> Result<Bucket, String> {
    Err(format!("this build supports file:// only, and not {}:// (feature `clouds`)", url.scheme()))
}
