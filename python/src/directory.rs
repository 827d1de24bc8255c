//! Finds the changed files of a stream's directory without the GIL, so that old files do not slow the training loop.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;

/// A file's size, inode, and modification time in nanoseconds.
type Version = (u64, u64, i128);
/// By relative path.
type Listing = HashMap<OsString, Version>;

/// The regular files below a directory, except under names that start with `.` or `_`. It follows symbolic links.
#[pyclass(module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    known: Listing,
}

#[pymethods]
impl Directory {
    #[new]
    fn new(root: PathBuf) -> Self {
        Directory { root, known: Listing::new() }
    }

    /// The files that have changed since the last successful call. A deleted one has no version.
    fn changes(&mut self, py: Python<'_>) -> PyResult<Vec<(OsString, Option<Version>)>> {
        let found = py.detach(|| -> Result<_, (PathBuf, io::Error)> {
            let mut listing = Listing::with_capacity(self.known.len());
            walk(&self.root, Path::new(""), &mut listing)?;
            let mut before = std::mem::replace(&mut self.known, listing);
            let changed = self.known.iter().filter(|(name, version)| before.remove(*name) != Some(**version));
            let mut changes = Vec::from_iter(changed.map(|(name, version)| (name.clone(), Some(*version))));
            changes.extend(before.into_keys().map(|name| (name, None)));
            changes.sort_unstable_by(|a, b| Path::new(&a.0).cmp(Path::new(&b.0)));
            Ok(changes)
        });
        found.map_err(|(path, error)| {
            PyOSError::new_err((error.raw_os_error(), error.to_string(), path.into_os_string()))
        })
    }
}

fn walk(root: &Path, folder: &Path, listing: &mut Listing) -> Result<(), (PathBuf, io::Error)> {
    let failed = |error: io::Error| (root.join(folder), error);
    for entry in fs::read_dir(root.join(folder)).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        if matches!(name.as_encoded_bytes(), [b'.' | b'_', ..]) {
            continue;
        }
        let status =
            entry.metadata().and_then(|it| if it.is_symlink() { fs::metadata(entry.path()) } else { Ok(it) });
        let visited = match status {
            Ok(status) if status.is_dir() => walk(root, &folder.join(name), listing),
            Ok(status) if status.is_file() => {
                let modified = i128::from(status.mtime()) * 1_000_000_000 + i128::from(status.mtime_nsec());
                listing.insert(folder.join(name).into_os_string(), (status.size(), status.ino(), modified));
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(error) => Err((entry.path(), error)),
        };
        // It may have been deleted meanwhile.
        if visited.as_ref().is_err_and(|(_, error)| error.kind() != io::ErrorKind::NotFound) {
            return visited;
        }
    }
    Ok(())
}
