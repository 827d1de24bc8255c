//! What only a directory needs: folders that are synced, leftovers of puts that died, and names of files that cannot be looked at.
//!
//! Not here: puts, which the store makes durable by itself, or says that it could not.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::marks::about_of;
use super::unneeded::file_of;
use super::{Cause, Target, TargetError};
use crate::manifest::may_begin_manifest;
use crate::name::CheckpointName;

/// Whether a staged file is Evershard's, by the name that it was to get and by its path.
pub(crate) type IsOwn = fn(&str, &Path) -> bool;

const FOLDERS: [(&str, IsOwn); 5] = [
    ("files", |name, _| file_of(name).is_some()),
    ("manifests", is_manifest),
    ("writing", |name, _| about_of(name).is_some()),
    ("pruning", |name, _| about_of(name).is_some()),
    ("restoring", |name, _| about_of(name).is_some()),
];

/// Many names can be a checkpoint's, so the first bytes decide.
fn is_manifest(name: &str, path: &Path) -> bool {
    let mut start = Vec::new();
    name.strip_suffix(".json").is_some_and(|name| name.parse::<CheckpointName>().is_ok())
        && std::fs::File::open(path).and_then(|file| file.take(64).read_to_end(&mut start)).is_ok()
        && !start.is_empty()
        && may_begin_manifest(&start)
}

/// Makes durable which files a folder has, and has no more. Of a bucket that is.
pub(crate) async fn sync_folder(target: &Target, folder: &'static str) -> Result<(), TargetError> {
    on_disk(target, "sync", folder, move |directory| match std::fs::File::open(directory.join(folder)) {
        Ok(folder) => folder.sync_all(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    })
    .await
}

/// The same of a folder and of those that it is in, which may be as new.
pub(crate) async fn sync_folders(target: &Target, folder: &str) -> Result<(), TargetError> {
    let innermost = PathBuf::from(folder);
    on_disk(target, "sync", folder, move |directory| {
        for folder in innermost.ancestors() {
            match std::fs::File::open(directory.join(folder)) {
                Ok(folder) => folder.sync_all()?,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    })
    .await
}

/// Removes what puts left that died on their way (`<name>#<number>`, which no listing shows), longer ago than `age`.
pub(crate) async fn remove_staged(target: &Target, age: Duration) -> Result<(), TargetError> {
    for (folder, is_own) in FOLDERS {
        remove_staged_in(target, folder, is_own, age).await?;
    }
    Ok(())
}

/// The same in one folder.
pub(crate) async fn remove_staged_in(
    target: &Target,
    folder: &str,
    is_own: IsOwn,
    age: Duration,
) -> Result<(), TargetError> {
    let below = folder.to_owned();
    on_disk(target, "tidy", folder, move |directory| {
        remove_staged_on_disk(&directory.join(below), is_own, age)
    })
    .await
}

/// The names in a folder; none of a bucket. The store's listing leaves out what it cannot look at (a stale handle, a bad sector): to
/// whoever removes what is not listed that is no small matter.
pub(super) async fn names_on_disk(target: &Target, folder: &'static str) -> Result<Vec<String>, TargetError> {
    on_disk(target, "list", folder, move |directory| match std::fs::read_dir(directory.join(folder)) {
        Ok(entries) => {
            let text = |entry: std::fs::DirEntry| entry.file_name().into_string().ok();
            entries.filter_map(|entry| entry.map(text).transpose()).collect()
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    })
    .await
}

async fn on_disk<T: Default + Send + 'static>(
    target: &Target,
    action: &'static str,
    folder: &str,
    work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static,
) -> Result<T, TargetError> {
    let Some(directory) = target.directory.clone() else { return Ok(T::default()) };
    let done = tokio::task::spawn_blocking(move || work(&directory)).await;
    let done = done.unwrap_or_else(|error| Err(std::io::Error::other(error)));
    done.map_err(|error| TargetError::Store {
        target: target.url.to_string(),
        action,
        path: folder.to_owned(),
        reason: error.to_string(),
        cause: Cause::Other,
    })
}

/// The name that a staged file was to get.
fn staged_as(name: &str) -> Option<&str> {
    let (name, number) = name.rsplit_once('#')?;
    (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(name)
}

fn remove_staged_on_disk(folder: &Path, is_own: IsOwn, age: Duration) -> std::io::Result<()> {
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        if !entry.file_name().to_str().and_then(staged_as).is_some_and(|name| is_own(name, &entry.path())) {
            continue;
        }
        // Whoever writes it may have ended meanwhile: then it is not there, which is as well.
        let modified = match entry.metadata().and_then(|meta| meta.modified()) {
            Ok(modified) => modified,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let is_old = SystemTime::now().duration_since(modified).is_ok_and(|found| found >= age);
        match if is_old { std::fs::remove_file(entry.path()) } else { Ok(()) } {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn leftovers_of_puts_go_and_nothing_else() {
        let home = tempfile::TempDir::new().expect("a folder");
        let target = Target::create(&format!("file://{}", home.path().display())).expect("a target");
        std::fs::create_dir(home.path().join("files")).expect("created");
        let own = format!("{}.run", crate::hash::FileHash::of(b"x"));
        for name in [&format!("{own}#1"), &format!("{own}#12"), "a.run#1", "b#", "c#1x", "#mine"] {
            std::fs::write(home.path().join("files").join(name), "x").expect("written");
        }
        let names = || {
            let entries = std::fs::read_dir(home.path().join("files")).expect("listed");
            let mut names: Vec<String> = entries
                .map(|entry| entry.expect("an entry").file_name().into_string().expect("text"))
                .collect();
            names.sort();
            names
        };
        remove_staged(&target, Duration::from_hours(1)).await.expect("removed");
        assert_eq!(names().len(), 6, "they are young");
        remove_staged(&target, Duration::ZERO).await.expect("removed");
        assert_eq!(names(), ["#mine", "a.run#1", "b#", "c#1x"]);
    }
}
