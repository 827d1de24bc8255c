//! Claims the data directory: a node takes over no folder with other files, and keeps its rows from other users.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::error::NodeError;
use crate::incarnation::INCARNATIONS_FILE;

/// What a file system, `evershard-doctor set-aside` or an interrupted first start leaves in a new directory.
const HARMLESS_PREFIXES: [&str; 3] = [".", "damaged-", "incarnations."];
const HARMLESS_NAMES: [&str; 4] = ["lost+found", "log", "replicas", "disk-probe"];
/// The folders that can hold rows.
const PRIVATE_FOLDERS: [&str; 5] = ["log", "replicas", "incoming", "outgoing", "replays"];

/// Refuses a directory without an identity in which no node has run, and which has other files.
pub(super) fn expect_unused(data: &Path) -> Result<(), NodeError> {
    if data.join(INCARNATIONS_FILE).exists() {
        return Ok(());
    }
    let failed = |source| NodeError::of_data(data, source);
    for entry in fs::read_dir(data).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if !HARMLESS_NAMES.contains(&&*name) && !HARMLESS_PREFIXES.iter().any(|it| name.starts_with(it)) {
            return Err(NodeError::NotEmpty { path: data.to_owned(), found: name });
        }
    }
    Ok(())
}

/// Gives the directory mode 0700. If another user owns it, as with a mounted volume, the folders inside get that mode.
pub(super) fn make_private(data: &Path) -> io::Result<()> {
    let restrict = |path: &Path| fs::set_permissions(path, Permissions::from_mode(0o700));
    match restrict(data) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            PRIVATE_FOLDERS.iter().try_for_each(|name| {
                fs::create_dir_all(data.join(name))?;
                // A volume that shows one owner for all files also fixes their modes.
                restrict(&data.join(name)).or_else(|error| match error.kind() {
                    ErrorKind::PermissionDenied => Ok(()),
                    _ => Err(error),
                })
            })
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_with_other_files_is_refused_unless_a_node_has_run_there() {
        let data = tempfile::tempdir().unwrap();
        for name in ["lost+found", ".snapshot", "damaged-17"] {
            fs::create_dir(data.path().join(name)).unwrap();
        }
        expect_unused(data.path()).unwrap();
        fs::create_dir(data.path().join("replays")).unwrap();
        assert!(expect_unused(data.path()).unwrap_err().to_string().contains("replays"));
        fs::write(data.path().join(INCARNATIONS_FILE), "").unwrap();
        expect_unused(data.path()).unwrap();
    }
}
