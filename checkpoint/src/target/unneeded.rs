//! Files that no manifest names.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, future};
use object_store::ObjectMeta;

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
fn file_of(meta: &ObjectMeta) -> Option<(FileKind, FileHash)> {
    let (hash, end) = meta.location.filename()?.split_once('.')?;
    let kind = match end {
        "run" => FileKind::Run,
        "state" => FileKind::State,
        _ => return None,
    };
    Some((kind, hash.parse().ok()?))
}

impl Unneeded {
    /// The files that are not among those needed and were put at least `grace` ago.
    pub(crate) fn list(
        target: &Target,
        needed: BTreeSet<(FileKind, FileHash)>,
        now: StoreTime,
        grace: Duration,
    ) -> BoxStream<'static, Result<Unneeded, TargetError>> {
        let files = target.store.list(Some(&target.path("files")));
        let files = files.try_filter_map(move |meta| {
            let is_unneeded = file_of(&meta)
                .is_some_and(|file| !needed.contains(&file) && now.age_at_first(&meta) >= grace);
            let path = format!("files/{}", meta.location.filename().unwrap_or_default());
            future::ok(is_unneeded.then_some(Unneeded { path, bytes: meta.size }))
        });
        let target = target.clone();
        files.map_err(move |error| target.list_error("files", &error)).boxed()
    }
}
