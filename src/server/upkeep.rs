//! The loop for the node's local duties. Slow remote work has loops of its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_control::membership::Membership;
use evershard_control::placement::Placement;
use evershard_node::replica::{Quarantine, Replicas};
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::MetaState;
use evershard_telemetry::Readiness;
use tokio_util::sync::CancellationToken;

use super::readiness::ReadinessProbe;

const META_FLUSH_PAUSE: Duration = Duration::from_secs(1);
/// The same, when nothing is wrong here but that some replica is led by nobody.
const ASK_PAUSE: Duration = Duration::from_secs(5);
const JOIN_PAUSE: Duration = Duration::from_millis(500);
/// While replicas are starting or leaving. Otherwise the loop waits for a new placement or the next flush.
const LOCAL_PAUSE: Duration = Duration::from_millis(50);

/// Runs the local duties in order.
#[derive(new)]
pub(super) struct Upkeep {
    replicas: Arc<Replicas>,
    readiness: Readiness,
    quarantine: Arc<Quarantine>,
    membership: Arc<Membership>,
    placement: Arc<Placement>,
    probe: Arc<ReadinessProbe>,
}

impl Upkeep {
    /// Runs until `stop`: what is local to the node.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut join_at = Instant::now();
        let mut ask_at = Instant::now();
        let mut flush_at = Instant::now();
        while sleep_unless(&stop, LOCAL_PAUSE).await {
            let now = Instant::now();
            if now >= join_at
                && (self.membership.joiner.needs_join()
                    || (now >= ask_at && self.membership.joiner.is_left_alone()))
            {
                self.membership.joiner.join().await;
                join_at = Instant::now() + JOIN_PAUSE;
                ask_at = Instant::now() + ASK_PAUSE;
            }
            self.membership.admission.learn_addresses();
            let state = self.replicas.meta().map(|meta| meta.machine.state());
            let is_placed = self.placement.agent.place_replicas().await;
            self.placement.voters.initialize_groups().await;
            self.quarantine.quarantine_halted().await;
            if Instant::now() >= flush_at {
                self.flush_meta().await;
                flush_at = Instant::now() + META_FLUSH_PAUSE;
            }
            let problem = self.probe.not_ready();
            let is_settled = is_placed && problem.is_none();
            self.readiness.set(problem);
            if is_settled {
                let until = if self.replicas.meta().is_some() { flush_at } else { flush_at.min(join_at) };
                let changed = self.placement_changed(state);
                let _ = tokio::time::timeout_at(until.into(), stop.run_until_cancelled(changed)).await;
            }
        }
    }

    async fn placement_changed(&self, seen: Option<Arc<MetaState>>) {
        let Some((mut states, seen)) = self.replicas.meta().map(|meta| meta.machine.watch()).zip(seen) else {
            return std::future::pending().await;
        };
        let _ = states
            .wait_for(|state| (state.version, state.next_replica) != (seen.version, seen.next_replica))
            .await;
    }

    async fn flush_meta(&self) {
        let Some(meta) = self.replicas.meta() else { return };
        let flushed = tokio::task::spawn_blocking({
            let meta = meta.clone();
            move || {
                meta.machine.flush(|index| {
                    matches!(meta.raft.log().wait_durable(index, Duration::from_secs(1)), Ok(true))
                })
            }
        })
        .await;
        match flushed {
            Ok(Ok(true)) => meta.raft.flushed(),
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot flush the meta group's state; retaining its log")
            }
            Err(error) => tracing::error!(%error, "the meta group's flush panicked"),
        }
    }
}
