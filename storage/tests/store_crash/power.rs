//! The power fails at every I/O of a flush and of an install. A process that is killed (`every_io.rs`) leaves its writes to the page
//! cache; here only what was synced is sure to be there.
//!
//! The child runs once. Before a call of it is made, the disks that a power cut could leave at that moment are put together from what
//! each file and folder held at its last sync and what it holds now. Later each of them must open, and recover exactly: a power cut
//! alone is no damage.
//!
//! What is assumed of a file system:
//! - what was synced is there: of a file its bytes, of a folder its names (a file's sync keeps no name);
//! - of bytes that were written since, all are lost or the first half is there; no file is longer than what reached it;
//! - names that were made, moved or removed since are all as they were, or all as they are now: in the replica's folder the one, in those
//!   below it perhaps the other.
//!
//! Not here: power cuts of the log (`storage/tests/log/crash.rs`), and on real file systems (`tests/cluster/power_cut.rs`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use evershard_formats::skipped;
use evershard_storage::rocks::StoreInspection;

use crate::every_io::{ROWS, ROWS_AND_A_CLEARING, one_flush, prepare_flush};
use crate::syscalls::{self, At, Call};
use crate::{check, child_of, prepare_install};

/// Device and number.
type Inode = (u64, u64);
/// Files with their bytes, and folders, by their paths in the replica's.
type Disk = BTreeMap<PathBuf, Option<Vec<u8>>>;

#[derive(Clone)]
enum Content {
    File(Vec<u8>),
    Folder(BTreeMap<OsString, Inode>),
}

/// What a power cut spares of what was not synced.
#[derive(Debug, Clone, Copy)]
struct Spared {
    top_names: bool,
    names_below: bool,
    half_of_bytes: bool,
}

/// Every way in which the power may fail at one moment.
fn cuts() -> impl Iterator<Item = Spared> {
    (0..8).map(|bits| Spared {
        top_names: bits & 1 != 0,
        names_below: bits & 2 != 0,
        half_of_bytes: bits & 4 != 0,
    })
}

/// What each inode held at its last sync. It stays open: so its number is given to no other, and it can be read without a name.
#[derive(Default)]
struct Synced(BTreeMap<Inode, (File, Content)>);

impl Synced {
    /// What has this name; nothing when it was removed meanwhile.
    fn inode(&mut self, path: &Path) -> Option<Inode> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => panic!("{}: {error}", path.display()),
        };
        let about = file.metadata().unwrap();
        let nothing =
            if about.is_dir() { Content::Folder(BTreeMap::new()) } else { Content::File(Vec::new()) };
        let inode = (about.dev(), about.ino());
        self.0.entry(inode).or_insert((file, nothing));
        Some(inode)
    }

    fn now(&mut self, inode: Inode) -> Content {
        let (file, synced) = &self.0[&inode];
        let place = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        if matches!(synced, Content::File(_)) {
            return Content::File(fs::read(place).unwrap());
        }
        let mut names = BTreeMap::new();
        for entry in fs::read_dir(&place).unwrap() {
            let name = entry.unwrap().file_name();
            // RocksDB's own log of what it does: nothing depends on it.
            if !name.to_string_lossy().starts_with("LOG")
                && let Some(inode) = self.inode(&place.join(&name))
            {
                names.insert(name, inode);
            }
        }
        Content::Folder(names)
    }

    fn sync(&mut self, inode: Inode) {
        let now = self.now(inode);
        self.0.get_mut(&inode).expect("it is open").1 = now;
    }

    fn sync_all(&mut self, inode: Inode) {
        self.sync(inode);
        if let Content::Folder(names) = self.0[&inode].1.clone() {
            names.into_values().for_each(|below| self.sync_all(below));
        }
    }

    /// Adds what is left of an inode at `path`, and of all below it.
    fn cut(&mut self, inode: Inode, path: &Path, spared: Spared, disk: &mut Disk) {
        match (self.now(inode), self.0[&inode].1.clone()) {
            (Content::File(now), Content::File(synced)) => {
                let half = synced.len().midpoint(now.len()).min(now.len());
                let left = if spared.half_of_bytes { now[..half].to_vec() } else { synced };
                disk.insert(path.to_owned(), Some(left));
            }
            (Content::Folder(now), Content::Folder(synced)) => {
                let is_top = path.as_os_str().is_empty();
                let are_spared = if is_top { spared.top_names } else { spared.names_below };
                let names = if are_spared { now } else { synced };
                disk.insert(path.to_owned(), None);
                for (name, below) in names {
                    self.cut(below, &path.join(name), spared, disk);
                }
            }
            _ => unreachable!("a file is no folder"),
        }
    }

    fn disk(&mut self, top: Inode, spared: Spared) -> Disk {
        let mut disk = Disk::new();
        self.cut(top, Path::new(""), spared, &mut disk);
        disk
    }
}

/// The last entry that need not be replayed.
fn replayed(replica: &Path) -> u64 {
    let store = StoreInspection::open(replica).unwrap();
    store.state().replay_from.expect("it has flushed").index
}

/// Starts from what a power cut left.
fn recover(disk: &Disk) -> u64 {
    let folder = tempfile::tempdir().unwrap();
    let replica = folder.path().join("replica");
    // A folder comes before what is in it.
    for (path, bytes) in disk {
        let path = replica.join(path);
        match bytes {
            Some(bytes) => fs::write(path, bytes).unwrap(),
            None => fs::create_dir(path).unwrap(),
        }
    }
    check(&replica);
    replayed(&replica)
}

/// Cuts the power before every sync of a child, when there is most to lose. Before its other calls too with `EVERSHARD_TEST_ROUNDS=5`, as
/// `make chaos` has it; before some of them with less.
fn cut_at_every_io(folder: &Path, child: Command) {
    let rounds: u64 =
        std::env::var("EVERSHARD_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().expect("a number"));
    let replica = folder.join("replica");
    let old = replayed(&replica);
    let mut synced = Synced::default();
    let top = synced.inode(&replica).expect("a replica");
    synced.sync_all(top);
    let (mut disks, mut calls) = (Vec::new(), 0_u64);
    // Other threads of the child finish a call at most while this one is looked at: that is a moment as good as any.
    let ended = syscalls::run(child, folder, At::Nothing, |call| {
        calls += 1;
        if matches!(call, Call::Sync(_)) || calls % 4 + 1 < rounds {
            for spared in cuts() {
                let moment = format!("before {call:?}, the {calls}. call, {spared:?}");
                disks.push((moment, spared, synced.disk(top, spared)));
            }
        }
        if let Call::Sync(path) = call
            && let Some(inode) = synced.inode(path)
        {
            synced.sync(inode);
        }
    });
    if let Err(error) = ended {
        return skipped(format_args!("nobody may be traced here: {error}"));
    }
    let at_the_end: Vec<Disk> = cuts().map(|spared| synced.disk(top, spared)).collect();
    let new = replayed(&replica);
    assert!(new > old, "{old} {new}");

    // Many moments leave the same.
    let mut found = BTreeMap::new();
    let mut recovered = |disk: Disk| *found.entry(disk).or_insert_with_key(recover);
    let mut durable = old;
    for (moment, spared, disk) in disks {
        // Seen when recovery fails.
        println!("{moment}");
        let reached = recovered(disk);
        assert!(reached == new || (reached == old && durable == old), "{moment}: {durable}, then {reached}");
        // The record was found under a name that is synced.
        if !spared.top_names {
            durable = reached;
        }
    }
    println!("at the end");
    for disk in at_the_end {
        assert_eq!(recovered(disk), new, "what was acknowledged is gone");
    }
    assert!(found.values().any(|reached| *reached == old), "the power never failed early");
    println!("{calls} calls, {} different disks", found.len());
}

#[test]
fn a_power_cut_at_any_io_of_a_flush_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    prepare_flush(folder.path(), ROWS.0);
    cut_at_every_io(folder.path(), one_flush(folder.path(), ROWS.1));
}

#[test]
fn a_power_cut_at_any_io_of_a_flush_that_clears_a_table_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    prepare_flush(folder.path(), ROWS_AND_A_CLEARING.0);
    cut_at_every_io(folder.path(), one_flush(folder.path(), ROWS_AND_A_CLEARING.1));
}

#[test]
fn a_power_cut_at_any_io_of_a_rewrite_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    prepare_flush(folder.path(), ROWS.0);
    let mut child = one_flush(folder.path(), ROWS.1);
    child.env(crate::REWRITE, "1");
    cut_at_every_io(folder.path(), child);
}

/// Nothing of what was received counts as synced before the install has synced it.
#[test]
fn a_power_cut_at_any_io_of_an_install_leaves_the_old_state_or_the_new() {
    let folder = tempfile::tempdir().unwrap();
    prepare_install(folder.path());
    cut_at_every_io(folder.path(), child_of("install", folder.path(), "none", 0));
}
