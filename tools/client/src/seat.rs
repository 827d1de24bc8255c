//! The round of a launch to which this process belongs, if torchrun has started it with the rendezvous backend.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::Seating;
use evershard_proto::v1::launch_service_client::LaunchServiceClient;
use parking_lot::Mutex;

use crate::Error;
use crate::unary::Asker;

/// For one attempt.
const ANSWER_WITHIN: Duration = Duration::from_secs(6);

/// Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seat(Arc<Mutex<Option<Seating>>>);

impl Seat {
    pub(crate) fn get(&self) -> Option<Seating> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, seating: Seating) {
        *self.0.lock() = Some(seating);
    }

    /// Fails with FENCED if the round is over. Without one, it asks nobody.
    pub(crate) async fn check(&self, leader: &Asker, deadline: Instant) -> Result<(), Error> {
        let Some(seating) = &self.get() else { return Ok(()) };
        let ask =
            |channel| async move { LaunchServiceClient::new(channel).check_seating(seating.clone()).await };
        Box::pin(leader.ask("check a seat", deadline, ANSWER_WITHIN, ask)).await.map(drop)
    }
}
