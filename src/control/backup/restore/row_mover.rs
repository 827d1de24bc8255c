//! Moves a share of a table restore's rows, for the node that drives it. Doing a share twice is harmless.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::target::Target;
use evershard_config::ServerConfig;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_proto::digest::Digest;
use evershard_proto::v1::load_part_event::Event;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, LoadDone, LoadPartEvent, LoadPartRequest, MoveRows, PartProgress, PartTable,
};
use parking_lot::Mutex;

use super::moved_rows::{Moved, Source, move_rows};
use crate::backup::part_loader::{LoadEvents, open_checkpoint};

const TOLD_EVERY: Duration = Duration::from_millis(500);

#[derive(new)]
pub struct RowMover {
    config: Arc<ServerConfig>,
    proposer: Arc<Proposer>,
}

impl RowMover {
    /// Ends with what was read and written, in the form that [`moved_of`] reads.
    pub async fn move_here(
        &self,
        request: &LoadPartRequest,
        share: &MoveRows,
        events: &LoadEvents,
    ) -> Result<(), RequestError> {
        let (target, content) = open_checkpoint(&self.config, request).await?;
        let progress = Mutex::new(PartProgress::default());
        let tell = |rows, bytes| *progress.lock() = PartProgress { rows, bytes };
        let mut moving = std::pin::pin!(move_share(&self.proposer, (&target, &content), share, &tell));
        // Each wait of the move has a deadline of its own.
        let moved = loop {
            let outcome = tokio::time::timeout(TOLD_EVERY, &mut moving).await;
            // A slow caller misses some.
            let _ = events.try_send(Ok(LoadPartEvent { event: Some(Event::Progress(*progress.lock())) }));
            if let Ok(moved) = outcome {
                break moved?;
            }
        };
        let mut tables = Vec::new();
        for ((old, new), moved) in share.old_tables.iter().zip(&share.new_tables).zip(moved) {
            for (table, digest) in [(*old, moved.read), (*new, moved.written)] {
                let digest = digest.to_u128().to_le_bytes().to_vec().into();
                tables.push(PartTable { table, rows: moved.rows, digest });
            }
        }
        // The caller may be gone.
        let _ = events.send(Ok(LoadPartEvent { event: Some(Event::Done(LoadDone { tables })) })).await;
        Ok(())
    }
}

/// Moves a share, table by table. `tell` hears of its rows and bytes so far.
pub(super) async fn move_share(
    proposer: &Proposer,
    from: (&Target, &Content),
    share: &MoveRows,
    tell: &(dyn Fn(u64, u64) + Sync),
) -> Result<Vec<Moved>, RequestError> {
    let mut groups = Vec::new();
    for (&group, &range_end) in share.groups.iter().zip(&share.range_ends) {
        groups.push(GroupPlacement { group, range_end, ..GroupPlacement::default() });
    }
    let so_far = Mutex::new((0, 0));
    let add = |rows: u64, bytes: u64| {
        let mut so_far = so_far.lock();
        *so_far = (so_far.0 + rows, so_far.1 + bytes);
        tell(so_far.0, so_far.1);
    };
    let mut moved = Vec::new();
    for (old, new) in share.old_tables.iter().zip(&share.new_tables) {
        let source = Source::new(from, *old, *new, &groups).of_keys(share.first_key..=share.last_key);
        moved.push(move_rows(proposer, source, &add).await?);
    }
    Ok(moved)
}

/// What another node reports of a share.
pub(super) fn moved_of(done: &LoadDone) -> Result<Vec<Moved>, RequestError> {
    let moved = |[read, written]: &[PartTable; 2]| {
        Ok(Moved { rows: read.rows, read: digest_of(read)?, written: digest_of(written)? })
    };
    done.tables.as_chunks().0.iter().map(moved).collect()
}

pub(super) fn digest_of(part: &PartTable) -> Result<Digest, RequestError> {
    let raw = <[u8; 16]>::try_from(&part.digest[..])
        .map_err(|_| RequestError::new(ErrorKind::Internal, "a digest has the wrong length"))?;
    Ok(Digest::from_u128(u128::from_le_bytes(raw)))
}
