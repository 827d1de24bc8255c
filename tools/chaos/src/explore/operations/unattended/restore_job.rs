//! A job restores itself from its schedule, while another job of its namespace trains.
//!
//! ```text
//! step 2: the schedule's last complete checkpoint
//! step 3: a complete checkpoint that is not the schedule's
//! step 4: the state is lost. If the schedule was waiting for it, its checkpoint is incomplete
//! ```

use std::cell::Cell;
use std::time::Duration;

use evershard::{CheckpointOptions, CheckpointSchedule};
use tokio::time::sleep;

use super::Attempt;
use super::project::{MODEL, Project};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::backups::is_in_the_way;
use crate::explore::operations::target::listing;

const SAVED: u64 = 2;
const LOST: u64 = 2 * SAVED;
const STEP_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let (mut neighbor, is_over) = (project.start("neighbor", 1).await.map_err(Stop::from)?, Cell::new(false));
    let training = async {
        loop {
            let (is_last, clock) = (is_over.get(), neighbor.worker.clock());
            // Nothing excuses a failure of the neighbor.
            neighbor.expect_at(clock).await.map_err(Stop::from)?;
            neighbor.train_to(clock + 1).await.map_err(Stop::from)?;
            if is_last {
                return Attempt::Ok(());
            }
            sleep(project.turn.world.pause(STEP_PAUSE, clock)).await;
        }
    };
    let recovering = async { lose_and_restore(project).await.map(|()| is_over.set(true)) };
    tokio::try_join!(training, recovering).map(drop)
}

async fn lose_and_restore(project: &Project<'_>) -> Attempt {
    let (turn, world) = (project.turn, project.turn.world);
    let mut trainer = project.start(MODEL, SAVED).await?;
    let schedule =
        CheckpointSchedule { url: world.url.clone(), every_ms: 0, every_steps: SAVED, keep_last: 1 };
    project.job(&project.client, MODEL).await?.set_checkpoints(schedule).await?;
    while last_complete(project).await?.is_none() {
        turn.wait_for(format_args!("a scheduled checkpoint of {}", project.namespace)).await;
    }
    turn.progress();
    trainer.train_to(LOST - 1).await?;
    while let Err(error) = project
        .client
        .checkpoint(&world.url, &world.unique_name("manual"), CheckpointOptions::default())
        .await
    {
        if !is_in_the_way(&error) && !project.was_disturbed().await {
            return Err(error.into());
        }
        turn.wait_for(format_args!("a checkpoint of {}: {error}", project.namespace)).await;
    }
    let old = project.strand(trainer).await?;
    let listed = last_complete(project).await?;
    let trainer = project.restore(LOST, None).await?;
    project.expect_fenced(&old.after_fencing(), "after a restore").await?;
    // After a fault, the schedule can repeat its checkpoint a step later.
    let is_repeated = trainer.worker.clock() == LOST - 1 && project.was_disturbed().await;
    project.resume(trainer, if is_repeated { LOST - 1 } else { listed.unwrap_or(SAVED) }, &old).await
}

/// The step of the schedule's last complete checkpoint.
async fn last_complete(project: &Project<'_>) -> Outcome<Option<u64>> {
    let listed = listing(project.turn, &project.namespace).await?;
    let complete = listed.iter().filter(|one| one.name.starts_with(MODEL) && one.incomplete.is_empty());
    Ok(complete.filter_map(|one| one.steps.get(MODEL).copied()).max())
}
