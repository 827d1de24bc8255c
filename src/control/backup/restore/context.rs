//! What a restore works with.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::target::Target;
use evershard_meta::staging;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, MetaState, RestoreCheckpointEvent, RestoreCheckpointRequest, WorkerIdentity,
};

use super::filling::{Filler, RestoreEvents};
use super::plan::Plan;
use super::shards::Shards;
use crate::catalog::Catalog;

/// For a command to the meta group.
const META_WITHIN: Duration = Duration::from_secs(20);
/// The caller waits for its error meanwhile.
pub(super) const ABORT_WITHIN: Duration = Duration::from_secs(5);
/// For all shards to learn of the changed tables.
const CHANGES_WITHIN: Duration = Duration::from_secs(2);
/// Between two checks whether another leader has ended the restore.
const TAKEOVER_POLL: Duration = Duration::from_millis(100);

/// The parts of the node.
#[derive(new)]
pub(crate) struct Context {
    pub(super) view: Arc<MetaView>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) filler: Arc<Filler>,
}

impl Context {
    pub(super) fn shards<'a>(&'a self, groups: &'a [GroupPlacement]) -> Shards<'a> {
        Shards { view: &self.view, proposer: &self.proposer, groups }
    }

    pub(super) async fn record(&self, command: Command) -> Result<(), RequestError> {
        for entry in staging::entries(command, uuid::Uuid::new_v4().as_u128() as u64) {
            self.proposer.propose_meta(entry, Instant::now() + META_WITHIN).await?;
        }
        Ok(())
    }

    /// Completes the changes of tables whose client has died. The meta leader would take seconds to notice them, and
    /// a restore is refused until then.
    pub(super) async fn finish_table_changes(&self) {
        if self.view.meta_state().restore.is_none()
            && let Err(error) = self.catalog.finish_changes(Instant::now() + CHANGES_WITHIN).await
        {
            tracing::warn!(%error, "a table change has not reached every shard before a restore");
        }
    }

    /// This node's meta state once it `fits`, or at the deadline.
    pub(super) async fn state_when(&self, fits: impl Fn(&MetaState) -> bool) -> Arc<MetaState> {
        self.view.wait_for_meta(Instant::now() + META_WITHIN, fits).await;
        self.view.meta_state()
    }

    /// Resolves when the caller has gone, or when another leader has ended the restore that this node began in `term`.
    ///
    /// That leader removes what the restore has built, so calls to it would only time out.
    pub(super) async fn interruption(
        &self,
        order: Order<'_>,
        term: Option<u64>,
        is_running: impl Fn(&MetaState) -> bool,
    ) -> RequestError {
        loop {
            let leads = term.is_some() && self.view.ready_term() == term;
            if !leads && !is_running(&self.view.meta_state()) {
                return aborted_by_leader();
            }
            if tokio::time::timeout(TAKEOVER_POLL, order.events.closed()).await.is_ok() {
                return withdrawn();
            }
        }
    }
}

/// A request, with its checkpoint and its caller.
#[derive(Clone, Copy)]
pub(super) struct Order<'a> {
    pub(super) request: &'a RestoreCheckpointRequest,
    pub(super) target: &'a Target,
    pub(super) plan: &'a Plan,
    pub(super) events: &'a RestoreEvents,
    /// The worker of a run that goes back by itself, and so must undo no outside write.
    pub(super) unattended: Option<WorkerIdentity>,
}

impl Order<'_> {
    pub(super) async fn tell(self, event: Event) -> Result<(), RequestError> {
        self.events.send(Ok(RestoreCheckpointEvent { event: Some(event) })).await.map_err(|_| withdrawn())
    }
}

fn withdrawn() -> RequestError {
    RequestError::new(ErrorKind::Withdrawn, "restore cancelled: the client disconnected")
}

pub(super) fn aborted_early() -> RequestError {
    RequestError::new(ErrorKind::Unavailable, "the restore was aborted before it began").retry_soon()
}

pub(super) fn aborted_by_leader() -> RequestError {
    let what = "the restore was aborted by the meta group's leader: nothing has changed; try again";
    RequestError::new(ErrorKind::Unavailable, what).retry_soon()
}
