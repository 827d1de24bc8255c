//! Opening a target.

use std::num::NonZeroU64;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;

use object_store::local::LocalFileSystem;
use object_store::path::Path;
use url::{ParseError, Url};

use super::failure::Failure;
use super::redact::{environment, hide, secrets};
use super::store::Store;
use super::{Rate, Target, TargetError};

/// How a target is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TargetOptions {
    /// Creates a directory that does not exist. A bucket must.
    pub create: bool,
    /// Holds uploads and downloads to so many bytes a second.
    pub bytes_per_second: Option<NonZeroU64>,
}

const SCHEMES: [&str; 10] = ["file", "s3", "s3a", "gs", "az", "adl", "azure", "abfs", "abfss", "https"];
const NO_PATH: &str = "it names no absolute path";

/// In `abfss://container@account...` the user part is the container.
fn has_credentials(url: &Url) -> bool {
    url.password().is_some() || !(url.username().is_empty() || matches!(url.scheme(), "abfs" | "abfss"))
}

fn parse(text: &str, shown: &str) -> Result<Url, TargetError> {
    let bad = |reason: String| TargetError::Url { url: shown.to_owned(), reason };
    let url = Url::parse(text).map_err(|error| match error {
        ParseError::RelativeUrlWithoutBase if text.starts_with('/') => {
            bad(format!("a directory is named as file://{shown}"))
        }
        ParseError::RelativeUrlWithoutBase => bad("it does not begin with file://, s3:// or the like".into()),
        error => bad(error.to_string()),
    })?;
    if has_credentials(&url) || url.query().is_some() {
        return Err(bad("credentials and options come from the environment, not with the URL".into()));
    }
    if !SCHEMES.contains(&url.scheme()) {
        return Err(bad("the scheme must be file://, s3://, gs:// or az://".into()));
    }
    if url.scheme() == "file" && url.to_file_path().is_err() {
        return Err(bad(NO_PATH.into()));
    }
    match ambiguity(text, &url) {
        Some(reason) => Err(TargetError::Ambiguous { url: shown.to_owned(), reason }),
        None => Ok(url),
    }
}

/// Which part of `text` the URL's syntax drops or changes, so that two runs could share a target without knowing.
fn ambiguity(text: &str, url: &Url) -> Option<&'static str> {
    // A line that was read from a file.
    let text = text.trim_end_matches(['\r', '\n']);
    let (lower, is_bucket) = (text.to_ascii_lowercase(), url.scheme() != "file");
    let is_dots = |part: &str| matches!(part.replace("%2e", ".").as_str(), "." | "..");
    Some(match () {
        () if text.contains('#') => "the part from '#' on would be ignored: remove it, or write '#' as %23",
        () if text.contains(char::is_control) || text.ends_with(' ') => {
            "control characters and trailing spaces would be ignored: remove them"
        }
        () if lower.contains("%2f") || (!is_bucket && text.contains('\\')) => {
            "%2F and backslashes would be read as '/': write '/', or use another character"
        }
        () if is_bucket && url.port().is_some() => {
            "the port would be ignored: set the endpoint in the environment, as with AWS_ENDPOINT_URL"
        }
        () if is_bucket && lower.split('/').any(is_dots) => {
            "'.' and '..' would be removed from the key: give the path without them"
        }
        () => return None,
    })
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
    parse(text, &shown(text, &secrets(&environment()))).map(drop)
}

pub(super) fn open_or_create(
    text: &str,
    options: TargetOptions,
    variables: &[(String, String)],
) -> Result<Target, TargetError> {
    let shown = shown(text, &secrets(variables));
    let bad = |reason: String| TargetError::Url { url: shown.clone(), reason };
    let url = parse(text, &shown)?;
    let of_store = |store, root, directory| Target {
        store,
        root,
        url: shown.as_str().into(),
        directory,
        rate: options.bytes_per_second.map(|rate| Arc::new(Rate::new(rate))),
        bytes_read: Arc::default(),
        tasks: Default::default(),
        has_unique_names: false,
    };
    if url.scheme() != "file" {
        let (store, root) = bucket(&url, variables).map_err(bad)?;
        return Ok(of_store(store, root, None));
    }
    let directory = url.to_file_path().map_err(|()| bad(NO_PATH.into()))?;
    if options.create {
        let failed =
            |error: std::io::Error| TargetError::Directory { url: shown.clone(), reason: error.to_string() };
        // Other users must not read the rows. The umask decides what the group may do.
        std::fs::DirBuilder::new().recursive(true).mode(0o770).create(&directory).map_err(failed)?;
    }
    let store = LocalFileSystem::new_with_prefix(&directory)
        .map_err(|error| bad(Failure::of(&error, &[]).reason))?
        .with_fsync(true);
    Ok(of_store(Store::local(Arc::new(store)), Path::default(), Some(directory.into())))
}

#[cfg(feature = "clouds")]
fn bucket(url: &Url, variables: &[(String, String)]) -> Result<(Arc<Store>, Path), String> {
    super::bucket::open(url, variables, super::retry::Policy::new(variables))
}

#[cfg(not(feature = "clouds"))]
fn bucket(url: &Url, _: &[(String, String)]) -> Result<(Arc<Store>, Path), String> {
    Err(format!("this build supports file:// only, and not {}:// (feature `clouds`)", url.scheme()))
}
