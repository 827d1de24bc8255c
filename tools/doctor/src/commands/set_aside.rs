//! `evershard-doctor set-aside DIR`: gets the data of a node that does not start out of its way, so that the node begins empty and its
//! peers fill it again.
//!
//! Invariants:
//! - nothing is deleted, and nothing is renamed that no node made;
//! - no node starts on half of it: the log goes first, then the replicas, and the identity last; a node refuses to start with an identity and
//!   without its log, and with replicas and without an identity. After an interruption the same command goes on.
//!
//! Not here: whether the other nodes have a majority. The doctor knows no cluster; `evershardctl status` does.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use evershard_cli::terminal::confirm;
use evershard_node::incarnation::{INCARNATIONS_FILE, REFUSED_FILE};
use evershard_storage::disk::{Disk, RealDisk};
use evershard_storage::durable_file::DurableFileError;
use serde_json::json;

use crate::cli::{Output, Place};
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::formats::Identity;
use crate::output;

/// What a node makes in its data directory, in the order in which it is renamed.
const CONTENT: [&str; 10] = [
    "log",
    INCARNATIONS_FILE,
    "incarnations.tmp",
    REFUSED_FILE,
    "incoming",
    "outgoing",
    "replays",
    "identity.tmp",
    "replicas",
    Identity::FILE_NAME,
];

const WHAT_FOLLOWS: &str = "\
All of it is renamed, and nothing deleted. Started again as before, the node is empty: it joins through its --peers, and gets a successor for
each of its replicas, filled by the other nodes. They need a majority for that: look at `evershardctl status` first. Without this node, every
shard and the meta group must have a leader.";

/// Rename what a node left, so that it starts empty and is filled again by its peers.
#[derive(Debug, Args)]
#[command(after_help = "\
Use this when corruption prevents a node from starting (docs/operations/disaster-recovery.md). A node that can
start replaces its corrupt replicas automatically. Nothing is deleted: the contents of DIR move to
DIR.damaged-<seconds>, or to DIR/damaged-<seconds> if DIR is a mount point. The disk needs space for both
copies until the node is rebuilt.
The other nodes must have a majority: check with `evershardctl status` that every shard and the meta group
have a leader while this node is down. Then start the node as before, with its --node-id and --peers.

Example:
  evershard-doctor set-aside /data/es")]
pub(crate) struct SetAsideArgs {
    #[command(flatten)]
    place: Place,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(output: Output, args: &SetAsideArgs) -> Result<ExitCode, DoctorError> {
    let asked = open(&args.place.directory)?;
    // A link to the directory stays where it is, and leads to the same disk.
    let directory = fs::canonicalize(asked.path()).map_err(failed(asked.path()))?;
    if !args.yes {
        eprintln!("{}\n\n{WHAT_FOLLOWS}", about(&asked));
        let question = format!("set aside what is in {}?", directory.display());
        confirm(&question, |hint| DoctorError::NotConfirmed { hint })?;
    }
    drop(asked);
    // Where the log was gone there was nothing to lock: a node may have started since.
    let data = open(&directory)?;
    let mut others = RealDisk.list(data.path()).map_err(failed(&directory))?;
    others.retain(|name| !CONTENT.contains(&name.as_str()));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let to = make_place(&directory, now.as_secs()).map_err(failed(&directory))?;
    rename_content(&directory, &to)?;
    match output {
        Output::Json => output::json(&json!({
            "directory": directory.display().to_string(),
            "set_aside": to.display().to_string(),
            "left": others,
        }))?,
        Output::Table => output::line(&to.display().to_string()).map(|_| ())?,
    }
    if !others.is_empty() {
        eprintln!("left where it was, since it is not Evershard data: {}", others.join(", "));
    }
    eprintln!(
        "start the node as before; once `evershardctl status` shows that all its replicas lead or follow, that folder can be deleted"
    );
    Ok(ExitCode::SUCCESS)
}

/// A node's, and of no node that runs.
fn open(directory: &Path) -> Result<DataDirectory, DoctorError> {
    let data = DataDirectory::open(directory)?;
    if data.is_a_nodes() { Ok(data) } else { Err(DoctorError::NotANodes { path: directory.to_owned() }) }
}

/// Whose data it is, and whether this is what helps.
fn about(data: &DataDirectory) -> String {
    let path = data.path().display();
    match data.identity() {
        Ok(Some(Identity { cluster_id, node, replicas, .. })) => format!(
            "{path} has {} replicas of node {node} of cluster {cluster_id}. Its identity is intact: unless \
             the node refuses to start, start it, and its corrupt replicas are replaced automatically.",
            replicas.len()
        ),
        Ok(None) => format!("{path} has no identity file, so its node and cluster are unknown."),
        Err(error @ DoctorError::File(DurableFileError::OtherVersion { .. })) => {
            format!("{error}. If no other build ever ran there, the version field is corrupt.")
        }
        Err(error) => format!("{error}."),
    }
}

/// Makes the folder that takes the content: beside the directory, or in it where that cannot be (a disk that is mounted there, a parent that
/// is another's).
fn make_place(directory: &Path, seconds: u64) -> io::Result<PathBuf> {
    let within = directory.join(format!("damaged-{seconds}"));
    fs::create_dir(&within)?;
    let mut beside = directory.as_os_str().to_owned();
    beside.push(format!(".damaged-{seconds}"));
    // What holds for this folder holds for all that follows it.
    match fs::rename(&within, &beside) {
        Ok(()) => Ok(beside.into()),
        Err(_) => Ok(within),
    }
}

fn rename_content(directory: &Path, to: &Path) -> Result<(), DoctorError> {
    for name in CONTENT {
        let path = directory.join(name);
        match fs::rename(&path, to.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(&path)(error)),
            _ => {}
        }
    }
    for folder in [Some(to), to.parent(), Some(directory)].into_iter().flatten() {
        RealDisk.sync_dir(folder).map_err(failed(folder))?;
    }
    Ok(())
}

fn failed(path: &Path) -> impl Fn(io::Error) -> DoctorError {
    move |source| DoctorError::NotSetAside { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_lie_beside_the_directory_lies_in_it() {
        let home = tempfile::tempdir().unwrap();
        let data = home.path().join("data");
        fs::create_dir(&data).unwrap();
        assert_eq!(make_place(&data, 7).unwrap(), home.path().join("data.damaged-7"));
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
        // Refused, as by a disk that is mounted at `data`.
        fs::write(home.path().join("data.damaged-8"), "").unwrap();
        let within = make_place(&data, 8).unwrap();
        assert_eq!(within, data.join("damaged-8"));
        fs::write(data.join("identity"), "x").unwrap();
        rename_content(&data, &within).unwrap();
        assert_eq!(fs::read(within.join("identity")).unwrap(), b"x");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
    }
}
