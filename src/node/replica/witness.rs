//! Repairs a replica with a corrupt store without costing its group the quorum.
//!
//! Such a replica becomes a *witness*: it applies and serves nothing, but its log is intact, so it votes and stores entries. It is
//! quarantined and rebuilt once the other voters are a majority without it. For example, while node 3 has a new disk:
//!
//! ```text
//! node 1 finds a bad block -> node 2 leads, with the vote of node 1 -> node 3 is rebuilt -> node 1 is rebuilt
//! ```
//!
//! None of this is stored. After a restart the replica serves until it finds the corruption again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::ReplicaStatus;
use evershard_raft::{Members, Peer};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::meta_view::MetaView;
use super::registry::{Quarantined, Replicas, Witness};
use crate::disk::DiskWatch;
use crate::peer::PeerClients;

const PAUSE: Duration = Duration::from_millis(250);
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// Its log may be the longest, and then no other voter can be elected before it has led.
const STANDS_AFTER: Duration = Duration::from_secs(5);
/// By then, no other witness acts on a status from before this one was corrupt.
const COUNTS_WITNESSES_AFTER: Duration = Duration::from_secs(5);
/// It purges no log. Beyond this much, it gives up its vote before the disk is full.
const LOG_BYTES_MIN: u64 = 16 << 20;

#[derive(new)]
pub(crate) struct Witnesses {
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    disk: Arc<DiskWatch>,
}

impl Witnesses {
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(self.replicas.new_witness.notified()).await.is_some() {
            while !self.replicas.witnesses().is_empty() {
                let round = join_all(self.replicas.witnesses().into_iter().map(|witness| self.tend(witness)));
                stop.run_until_cancelled(round).await;
                if !sleep_unless(&stop, PAUSE).await {
                    return;
                }
            }
        }
    }

    async fn tend(&self, Witness { listed, raft, reason, since, index, .. }: Witness) {
        let members = raft.members();
        let others = members.voters.iter().filter(|(replica, _)| **replica != listed.replica);
        let others = join_all(others.map(|(replica, peer)| self.ask(*replica, peer))).await;
        let others: BTreeMap<u64, ReplicaStatus> = others.into_iter().flatten().collect();
        raft.set_may_stand(raft.unled_for() >= STANDS_AFTER);
        let can_lead = |peer: &Peer| others.get(&peer.node).is_some_and(|status| status.role().votes());
        if let Some(to) = raft.successor_among(can_lead).filter(|to| raft.has_caught_up(*to))
            && let Err(error) = raft.transfer_leader(to, ASK_WITHIN).await
        {
            tracing::warn!(group = listed.group, to, %error, "a corrupt leader has not handed over yet");
        }
        // Of several witnesses, the one with the lowest id goes first.
        let stay_from = if since.elapsed() >= COUNTS_WITNESSES_AFTER { listed.replica } else { u64::MAX };
        let is_spare = !raft.votes() || has_majority(&members, others.values(), index, stay_from);
        let is_settled = members == raft.members() && members == raft.committed_members();
        let fills_disk = raft.log().bytes_since(index) > self.disk.unneeded_bytes().max(LOG_BYTES_MIN);
        if ((is_spare && is_settled) || fills_disk || raft.halted().is_some())
            && self.replicas.witness(listed.replica).is_some()
        {
            self.replicas.quarantine(Quarantined { listed, reason, is_lost: true });
        }
    }

    /// Returns the replica's node and status.
    async fn ask(&self, replica: u64, peer: &Peer) -> Option<(u64, ReplicaStatus)> {
        let state = self.view.meta_state();
        let address =
            state.nodes.iter().find(|node| node.id == peer.node).map_or(&peer.address, |node| &node.address);
        let status = self.peers.status_of(address, ASK_WITHIN).await.ok()?;
        Some((peer.node, status.replicas.into_iter().find(|status| status.replica == replica)?))
    }
}

/// Whether `others` can commit entries and send a snapshot. Replicas count that have applied `index`, and witnesses whose id is above
/// `stay_from`.
fn has_majority<'a>(
    members: &Members,
    others: impl Iterator<Item = &'a ReplicaStatus> + Clone,
    index: u64,
    stay_from: u64,
) -> bool {
    let intact = others.clone().filter(|it| it.role().votes() && it.applied >= index).count();
    let witnesses = others.filter(|it| it.is_witness() && it.replica > stay_from).count();
    !members.joint && intact > 0 && 2 * (intact + witnesses) > members.voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_goes_only_if_the_others_can_rebuild_it() {
        let members =
            Members { voters: [1, 2, 3].map(|id| (id, Peer::default())).into(), ..Members::default() };
        let follower = |applied| ReplicaStatus { role: "follower".into(), applied, ..Default::default() };
        let witness = |replica| ReplicaStatus {
            replica,
            role: "stopped".into(),
            corruption: "a block".into(),
            ..Default::default()
        };
        let goes = |own, others: &[ReplicaStatus]| has_majority(&members, others.iter(), 10, own);
        assert!(goes(1, &[follower(10), follower(11)]));
        assert!(!goes(1, &[follower(10)]) && !goes(1, &[follower(10), follower(9)]));
        assert!(goes(1, &[follower(10), witness(2)]) && !goes(2, &[follower(10), witness(1)]));
        assert!(!goes(1, &[witness(2), witness(3)]));
    }
}
