//! A manifest as bytes.

use std::collections::BTreeMap;

use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::MANIFEST_BYTES_MAX;
use super::content::{Content, TableEntry};
use super::error::ManifestError;
use crate::hash::FileHash;

const MAGIC: &str = "evershard-checkpoint";
const VERSION_PLAIN: u32 = 1;
/// With a job's position in its data, which readers of version 1 would drop.
const VERSION_DATA: u32 = 2;
/// With 16-bit weights, which earlier readers would take for f32.
const VERSION_HALF: u32 = 3;
/// With a job's local state or stream, a table that decays, or links from before a split. Earlier readers would misread these.
const VERSION_LOCAL_STATE: u32 = 4;
/// With file names that are partly random, which earlier readers would take for corruption.
const VERSION_UNIQUE_NAMES: u32 = 5;
/// Of a release, which earlier builds would prune.
const VERSION: u32 = 6;
/// For messages.
pub(super) const VERSION_READ: u32 = VERSION;

#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    format: String,
    version: u32,
    checksum: String,
    #[serde(borrow)]
    content: &'a RawValue,
}

fn malformed(error: &serde_json::Error) -> ManifestError {
    ManifestError::Malformed { reason: error.to_string() }
}

/// Whether this is another program's JSON. What does not parse may be a damaged manifest.
pub(crate) fn is_foreign(bytes: &[u8]) -> bool {
    if serde_json::from_slice::<IgnoredAny>(bytes).is_err() {
        return false;
    }
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(bytes).unwrap_or_default();
    let is_named = fields.get("format").is_some_and(|format| format.get().trim_matches('"') == MAGIC);
    !is_named && !["version", "checksum", "content"].iter().all(|name| fields.contains_key(*name))
}

/// Whether these can be the first bytes of a manifest.
pub(crate) fn may_begin_manifest(bytes: &[u8]) -> bool {
    bytes.iter().zip(format!(r#"{{"format":"{MAGIC}""#).bytes()).all(|(one, other)| *one == other)
}

/// Writes a manifest.
///
/// # Errors
/// The content contradicts itself, or is longer than a manifest may be: such a checkpoint could not be read.
pub fn encode(content: &Content) -> Result<Vec<u8>, ManifestError> {
    content.check()?;
    let version =
        if content.jobs.iter().all(|job| job.data.is_empty()) { VERSION_PLAIN } else { VERSION_DATA };
    let version = if content.tables.iter().any(|table| table.is_half()) { VERSION_HALF } else { version };
    let is_newest = content.jobs.iter().any(|job| !job.local_states.is_empty() || job.has_stream())
        || content.tables.iter().any(TableEntry::decays)
        || content.shards.iter().flat_map(|shard| &shard.links).any(|link| link.group.is_some());
    let version = if is_newest { VERSION_LOCAL_STATE } else { version };
    let version =
        if content.cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS { VERSION_UNIQUE_NAMES } else { version };
    let version = if content.release.is_some() { VERSION } else { version };
    let text = serde_json::to_string(content).map_err(|error| malformed(&error))?;
    let checksum = FileHash::of(text.as_bytes()).to_string();
    let content = RawValue::from_string(text).map_err(|error| malformed(&error))?;
    let envelope = Envelope { format: MAGIC.to_owned(), version, checksum, content: &content };
    let bytes = serde_json::to_vec(&envelope).map_err(|error| malformed(&error))?;
    if bytes.len() > MANIFEST_BYTES_MAX {
        return Err(ManifestError::TooLong { bytes: bytes.len() as u64 });
    }
    Ok(bytes)
}

/// Reads a manifest.
///
/// # Errors
/// It is no manifest, of another version, damaged, beyond a limit, or contradicts itself.
pub fn decode(bytes: &[u8]) -> Result<Content, ManifestError> {
    if bytes.len() > MANIFEST_BYTES_MAX {
        return Err(ManifestError::TooLong { bytes: bytes.len() as u64 });
    }
    let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(|error| malformed(&error))?;
    if envelope.format != MAGIC {
        return Err(ManifestError::Malformed { reason: format!("its format is {:?}", envelope.format) });
    }
    if !(VERSION_PLAIN..=VERSION_READ).contains(&envelope.version) {
        return Err(ManifestError::Version { found: envelope.version });
    }
    let found = FileHash::of(envelope.content.get().as_bytes()).to_string();
    if found != envelope.checksum {
        return Err(ManifestError::Checksum { expected: envelope.checksum, found });
    }
    let content: Content = serde_json::from_str(envelope.content.get()).map_err(|error| malformed(&error))?;
    content.check()?;
    Ok(content)
}
