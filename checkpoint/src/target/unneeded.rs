//! Files that no manifest names.

use std::collections::BTreeSet;
use std::time::Duration;

use super::marks::StoreTime;
use super::{Target, TargetError};
use crate::hash::FileHash;
use crate::manifest::FileKind;

/// A file that nobody needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unneeded {
    pub(crate) path: String,
    pub(crate) bytes: u64,
}

/// What a file is by its name; `None`: it is not one of a checkpoint, and nobody's business.
pub(super) fn file_of(name: &str) -> Option<(FileKind, FileHash)> {
    let (hash, end) = name.split_once('.')?;
    let kind = match end {
        "run" => FileKind::Run,
        "state" => FileKind::State,
        _ => return None,
    };
    Some((kind, hash.parse().ok()?))
}

impl Unneeded {
    /// The files that are not among those needed and were put at least `grace` ago.
    pub(crate) async fn list(
        target: &Target,
        needed: &BTreeSet<(FileKind, FileHash)>,
        now: StoreTime,
        grace: Duration,
    ) -> Result<Vec<Unneeded>, TargetError> {
        let mut files = target.listed("files").await?;
        files.retain(|(name, meta)| {
            file_of(name).is_some_and(|file| !needed.contains(&file) && now.age_at_first(meta) >= grace)
        });
        Ok(files
            .iter()
            .map(|(name, meta)| Unneeded { path: format!("files/{name}"), bytes: meta.size })
            .collect())
    }
}
