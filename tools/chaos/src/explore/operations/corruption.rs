//! A wrong bit in the stores of one server, alone or while another server gets a new disk.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::faults::Faulty;
use super::losses::{await_whole, choose_victim};
use super::placement::Pick;
use crate::explore::finding::Outcome;
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY};

/// Inside the first block of rows, in any file that is large enough to have one.
const OFFSET: u64 = 30;
const FILE_BYTES_MIN: u64 = 2048;
const UNNOTICED_FOR: Duration = Duration::from_secs(3);

fn children(directory: &Path) -> Vec<PathBuf> {
    let mut paths =
        Vec::from_iter(std::fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()));
    paths.sort();
    paths
}

/// Corrupts the oldest large file of a replica, and returns it.
fn flip_a_bit(replica: &Path) -> Option<PathBuf> {
    let is_store =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("rocks-"));
    let has_rows = |path: &PathBuf| {
        path.extension() == Some("sst".as_ref()) && path.metadata().is_ok_and(|it| it.len() >= FILE_BYTES_MIN)
    };
    let path = children(&children(replica).into_iter().find(is_store)?).into_iter().find(has_rows)?;
    flip(&path).ok().map(|()| path)
}

fn flip(path: &Path) -> std::io::Result<()> {
    let (file, mut byte) = (std::fs::File::options().read(true).write(true).open(path)?, [0]);
    file.read_exact_at(&mut byte, OFFSET)?;
    file.write_all_at(&[byte[0] ^ 1], OFFSET)
}

/// Every shard keeps an intact replica, so no row may be lost, and all replicas must be rebuilt without an operator. As with a lost
/// disk, the next loss waits for that.
pub(crate) async fn corrupt_block(turn: &Turn<'_>, pick: u32, wipes_another: bool) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, Pick::Nth(pick)).await else { return Ok(false) };
    let (faulty, power) = (Faulty::new(world), world.lock(POWER).await);
    let replicas = children(&world.dir.join(format!("node-{node}/data/replicas")));
    let files = Vec::from_iter(replicas.iter().filter_map(|replica| flip_a_bit(replica)));
    if files.is_empty() {
        return Ok(false);
    }
    world.log(format_args!("    server {node} has a wrong bit in {files:?}"));
    if let Some(other) = world.cluster.nodes().into_iter().find(|other| wipes_another && *other != node) {
        let before = world.now();
        world.cluster.wipe(other).await?;
        world.watch.borrow_mut().wiped.insert(other, before);
        world.log(format_args!("    server {other} is wiped"));
        world.cluster.start_node(other).await?;
    }
    drop((faulty, power));
    world.note_topology_change();
    turn.begin();
    tokio::time::sleep(UNNOTICED_FOR).await;
    // A scrub finds what no snapshot, read or compaction has found by now.
    loop {
        await_whole(turn).await;
        world.note_topology_change();
        if !files.iter().any(|file| file.exists()) {
            return Ok(true);
        }
        if world.ctl(&["scrub"]).await?.is_success() {
            // The block holds only rows of a table that was dropped or cleared. It must not turn up during a later loss.
            files.iter().for_each(|file| drop(flip(file)));
            return Ok(false);
        }
        turn.wait_for("the corrupt replicas to be rebuilt").await;
    }
}
