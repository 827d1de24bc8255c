//! A replica as of a checkpoint's cut, in a store of its own.

use std::path::Path;
use std::sync::Arc;

use evershard_checkpoint::manifest::{Content, ShardEntry};
use evershard_checkpoint::reader::{Batch, Selection, TableRows};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_storage::rocks::{FlushedState, Position, ReplicaIdentity, ReplicaStore, RocksShared};
use evershard_storage::table::RowHeader;
use tokio::runtime::Handle;

use super::ReplayError;
use crate::{ShardMachine, ShardMetadata, ShardOptions};

/// A shard of a checkpoint that is to be brought to life.
#[derive(Debug)]
pub struct Revived<'a> {
    /// Where the checkpoint is.
    pub target: &'a Target,
    /// The checkpoint.
    pub content: &'a Content,
    /// Which shard of it. One without links is a half, just before the entry that completes its split: `content` has its parent at the
    /// freeze, and its state is the parent's.
    pub shard: &'a ShardEntry,
    /// The node that does it.
    pub node: u64,
}

/// Puts the shard's rows into a new store in `directory`, with the versions that they had, and opens a replica over it that has applied
/// everything up to the cut. Blocks on the disk and the target.
///
/// # Errors
/// [`ReplayError`]; what is in `directory` is of no use then.
pub fn revive(
    revived: &Revived<'_>,
    directory: &Path,
    (rocks, options): (&RocksShared, ShardOptions),
    is_wanted: &dyn Fn() -> bool,
) -> Result<Arc<ShardMachine>, ReplayError> {
    let Revived { target, content, shard, node } = revived;
    let runtime = Handle::current();
    let mut small_state = runtime.block_on(target.read_state(&shard.state))?;
    let metadata = ShardMetadata::decode(&small_state)
        .map_err(|source| ReplayError::ShardMetadata { group: shard.group, source })?;
    let is_half = shard.links.is_empty();
    if is_half {
        // The next entry brings the rest.
        let (schemas, ages) = (Arc::clone(&metadata.schemas), metadata.ages.clone());
        small_state = ShardMetadata { schemas, ages, ..ShardMetadata::default() }.encode();
    }
    let identity = ReplicaIdentity {
        cluster: content.cluster.clone(),
        node: *node,
        group: shard.group,
        shard: shard.shard,
        // No replica of the group has it.
        replica: 0,
    };
    let store = ReplicaStore::create(directory, &identity, rocks)?;
    let mut run = store.begin_run()?;
    let (mut batch, mut floats) = (Batch::default(), Vec::new());
    for (number, schema) in metadata.schemas.iter() {
        let selection = Selection { keys: shard.first_key..=shard.last_key, counting: true };
        let mut rows = TableRows::new(target, content, *number, selection);
        while runtime.block_on(rows.next_batch(&mut batch))? {
            if !is_wanted() {
                return Err(ReplayError::Unwanted);
            }
            let (own, found) = (schema.shape(), rows.shape());
            if found
                .is_some_and(|found| (found.dim, found.state, found.notes) != (own.dim, own.state, own.notes))
            {
                let what =
                    format!("rows of table {number} have the shape {found:?}, its definition says {own:?}");
                let (target, path) = (target.url().to_owned(), shard.state.file().path());
                return Err(TargetError::Contradiction { target, path, what }.into());
            }
            for row in batch.rows() {
                floats.clear();
                floats.extend_from_slice(row.values);
                floats.extend_from_slice(row.notes);
                // Versions are indexes of one group's log, so a split resets them.
                let version = if is_half { 0 } else { row.head.version };
                let (steps, flags) = (row.head.steps, row.head.flags);
                run.put(*number, row.key, RowHeader { version, steps, flags }, &floats)?;
            }
        }
    }
    // Apply asks for the index alone; who led when the cut was made is not known.
    let position = Position { term: shard.term, leader: 0, index: shard.cut };
    let state = FlushedState {
        replay_from: Some(position),
        complete_at: shard.cut,
        small_state,
        ..FlushedState::default()
    };
    store.commit(run, shard.cut, state)?;
    Ok(Arc::new(ShardMachine::open(options, store)?))
}
