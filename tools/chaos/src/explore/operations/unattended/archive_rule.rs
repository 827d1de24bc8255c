//! Lets the archive keep only the log of running schedules for a while, which removes the log of all other checkpoints.

use std::time::Duration;

use evershard::CheckpointSchedule;

use super::Attempt;
use super::project::{MODEL, Project};
use super::rewind::await_checkpoint;
use crate::explore::operations::tenants::limits::drop_all;
use crate::explore::turn::Turn;

/// For the pass that follows the schedule's prune.
const TRIMMED_WITHIN: Duration = Duration::from_secs(4);

pub(super) async fn trim(turn: &Turn<'_>) -> Attempt {
    turn.world.watch.borrow_mut().has_trimmed_archive = true;
    set(turn, "schedules").await;
    let project = Project::new(turn, false).await?;
    let mut trainer = project.start(MODEL, 1).await?;
    let schedule =
        CheckpointSchedule { url: turn.world.url.clone(), every_ms: 0, every_steps: 1, keep_last: 1 };
    project.job(&project.client, MODEL).await?.set_checkpoints(schedule).await?;
    for step in 2..=3 {
        trainer.train_to(step).await?;
        await_checkpoint(&project, step).await?;
    }
    tokio::time::sleep(TRIMMED_WITHIN).await;
    reset(turn).await;
    turn.until(async || drop_all(&project.client).await.map_err(|error| error.to_string())).await;
    Ok(())
}

/// Returns to the default rule, also after an operation that was abandoned.
pub(super) async fn reset(turn: &Turn<'_>) {
    if turn.world.watch.borrow().has_trimmed_archive {
        set(turn, "all").await;
    }
}

async fn set(turn: &Turn<'_>, rule: &str) {
    let attempt = async || match turn.world.ctl(&["cluster", "schedule", "--archive-for", rule]).await {
        Ok(reply) if reply.is_success() => Ok(()),
        Ok(reply) => Err(format!("--archive-for {rule}: {}", reply.text())),
        Err(stop) => Err(format!("--archive-for {rule}: {stop:?}")),
    };
    turn.until(attempt).await;
}
