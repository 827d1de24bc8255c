//! Retains the log that an absent voter has missed, so that it needs no snapshot when it returns.
//!
//! Every replica does this, because any of them may lead by then. Nodes learn each other's positions from their status polls.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_process::failpoints::scaled;
use evershard_process::ticker::sleep_unless;
use evershard_storage::mutants::Mutant;
use tokio_util::sync::CancellationToken;

use super::registry::{Replicas, ShardReplica};
use super::storage::Storage;
use crate::disk::DiskWatch;
use crate::peer::Liveness;

const PAUSE: Duration = Duration::from_millis(500);
/// For all shards together. Each takes about 50 bytes of memory.
const ENTRIES_MAX: u64 = 1 << 24;
/// The default of `log_retain_bytes`.
const USUAL_RETAIN_BYTES: u64 = 64 << 20;

/// An operator who lowers `log_retain_bytes` wants a short log.
pub(super) fn is_enabled(config: &ServerConfig) -> bool {
    config.log_retain_bytes >= scaled("log::usual_retain_bytes", USUAL_RETAIN_BYTES)
        && !Mutant::AbsenceHoldsNothing.is_on()
}

#[derive(new)]
pub(crate) struct LogHolder {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    liveness: Arc<Liveness>,
    disk: Arc<DiskWatch>,
}

impl LogHolder {
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while is_enabled(&self.config) && sleep_unless(&stop, PAUSE).await {
            let this = self.clone();
            stop.run_until_cancelled(tokio::task::spawn_blocking(move || this.update())).await;
        }
    }

    fn update(&self) {
        // The log takes at most half of the space that is left for it.
        let unneeded = self.disk.unneeded_bytes() / self.config.nodes_on_host.map_or(1, u64::from);
        let (has_room, shards) = (self.storage.log.stats().disk_bytes <= unneeded, self.replicas.shards());
        for shard in &shards {
            shard
                .raft
                .hold_log(has_room.then(|| self.needed(shard, ENTRIES_MAX / shards.len() as u64)).flatten());
        }
    }

    /// The lowest position of the voters for which the log is cheaper than a snapshot.
    fn needed(&self, shard: &ShardReplica, entries_max: u64) -> Option<u64> {
        let (log, state) = (shard.raft.log(), shard.raft.log().state());
        let [purged, last] =
            [state.last_purged, state.last].map(|entry| entry.map_or(0, |entry| entry.index));
        let is_worthwhile = |bytes: u64| {
            bytes <= self.config.log_hold_bytes && (bytes == 0 || bytes <= shard.machine.store().disk_bytes())
        };
        let others =
            shard.raft.members().voters.into_iter().filter(|(replica, _)| *replica != shard.listed.replica);
        // A replica that has been away since this node started may need all that is left.
        let positions =
            others.map(|(replica, peer)| self.liveness.applied(peer.node, replica).unwrap_or(purged));
        // A snapshot is followed by the log since the last flush, so only the log before that is a cost.
        let unflushed = log.bytes_since(shard.machine.flushed_index());
        let fits = |index: &u64| {
            *index >= purged
                && last.saturating_sub(*index) <= entries_max
                && is_worthwhile(log.bytes_since(*index).saturating_sub(unflushed))
        };
        positions.filter(fits).min()
    }
}
