//! What an operator does that can make a copy, an older state or a namesake look like the original.
//!
//! These operations need the simulator, which takes atomic snapshots of running servers and sets their clocks.

mod clock;
mod copies;
mod moment;
mod returns;
mod rollbacks;
mod schedules;
mod shared_target;
mod survivors;

use serde::{Deserialize, Serialize};

use super::{backups, target};
use crate::explore::finding::Outcome;
use crate::explore::turn::Turn;

/// Where `node` is optional, `None` means all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Action {
    CopyNodes { node: Option<u32> },
    CloneCluster,
    RollBackOne { node: u32, restarts: bool },
    RollBackAll { saves: bool },
    ReturnVolume { node: u32, after_ms: u64 },
    ReplaceFrozen { node: u32, is_down: bool },
    CrashLoop { node: u32, starts: u32 },
    TwoHistories { starts: u32 },
    Redeploy,
    Drill,
    TakeOver,
    TakeOverStopped,
    IdleCopy { outage_seconds: u64 },
    LiveSchedule { is_hourly: bool },
    ReuseName,
    ShareTarget,
    StepClock { node: Option<u32>, seconds: i64 },
}

impl Action {
    /// Returns whether it took effect.
    pub(crate) async fn perform(self, turn: &Turn<'_>) -> Outcome<bool> {
        match self {
            _ if !turn.world.settings.host.is_simulated() => Ok(false),
            Self::CopyNodes { node } => copies::expect_refused(turn, node).await,
            Self::CloneCluster => copies::clone_cluster(turn).await,
            Self::RollBackOne { node, restarts } => rollbacks::one(turn, node, restarts).await,
            Self::ReturnVolume { node, after_ms } => returns::volume(turn, node, after_ms).await,
            Self::ReplaceFrozen { node, is_down } => returns::frozen(turn, node, is_down).await,
            Self::CrashLoop { node, starts } => returns::crash_loop(turn, node, starts).await,
            Self::TwoHistories { starts } => returns::two_histories(turn, starts).await,
            Self::LiveSchedule { is_hourly } => schedules::live(turn, is_hourly).await,
            Self::Redeploy => rollbacks::redeploy(turn).await,
            Self::IdleCopy { outage_seconds } => schedules::idle_copy(turn, outage_seconds).await,
            Self::RollBackAll { saves } => rollbacks::all(turn, saves).await,
            Self::Drill => schedules::drill(turn).await,
            Self::TakeOver => schedules::take_over(turn, false).await,
            Self::TakeOverStopped => schedules::take_over(turn, true).await,
            Self::ShareTarget => shared_target::run(turn).await,
            Self::ReuseName => schedules::reuse_name(turn).await,
            Self::StepClock { node, seconds } => clock::step(turn, node, seconds).await,
        }
    }
}

/// Takes a checkpoint, and checks the order at the target.
async fn save(turn: &Turn<'_>) -> Outcome {
    let _catalog = turn.world.catalog.read().await;
    backups::create(turn, false, false).await?;
    target::expect_order(turn).await
}
