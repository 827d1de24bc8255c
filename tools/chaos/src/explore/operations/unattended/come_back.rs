//! A run loses all of its local state and returns to its recovery point. It is then discarded, and brought back.

use evershard::ErrorKind;
use evershard::local_state::LocalStates;
use evershard::runs::{self, SwapRunRequest};

use super::project::{MODEL, Project};
use super::{Attempt, Failure};
use crate::explore::operations::backups::is_in_the_way;
use crate::mirrored_run::MirroredRun;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let neighbor = project.start("neighbor", 2).await?;
    let mut first = project.start_run(1).await?;
    first.step().await?;
    project.turn.begin();
    while !first.keep_recovery_points().await? {
        project.turn.wait_for(format_args!("a recovery point in {}", project.namespace)).await;
    }
    first.step_without_mirror().await?;
    drop(first);
    let mut second = go_back(project).await?;
    expect(project, &second, (1, 1.0), "its recovery point")?;
    neighbor.expect_at(2).await?;
    second.step().await?;
    second.upload().await?;
    second.worker.leave().await?;

    let discarded = swap(project, 0).await?;
    let mut fresh = project.start_run(100).await?;
    expect(project, &fresh, (0, 0.0), "a fresh start")?;
    fresh.step().await?;
    fresh.upload().await?;
    fresh.worker.leave().await?;
    let replaced = swap(project, discarded).await?;
    let returned = project.start_run(1000).await?;
    expect(project, &returned, (2, 11.0), "its return")?;
    returned.worker.leave().await?;
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(runs::remove_discarded(&project.client, MODEL, replaced).await?)
}

fn expect(project: &Project<'_>, run: &MirroredRun, expected: (u64, f32), when: &str) -> Attempt {
    let found = (run.worker.clock(), run.value);
    if found == expected {
        return Ok(());
    }
    Err(project
        .wrong(format_args!("after {when}, the run has the clock and value {found:?}, not {expected:?}")))
}

/// Starts the run again, as often as a fault interrupts its restore.
async fn go_back(project: &Project<'_>) -> Attempt<MirroredRun> {
    loop {
        match project.start_run(10).await {
            Err(Failure::Lost) => {}
            started => return started,
        }
        let states = LocalStates::of(&project.join(MODEL).await?.worker);
        match states.restore_job(vec![MODEL.to_owned()], true).await {
            Ok(_) => {}
            Err(error) if is_in_the_way(&error) || project.was_disturbed().await => {
                project.turn.wait_for(format_args!("the restore in {}: {error}", project.namespace)).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Sets the run aside, and returns the number of its job.
pub(super) async fn swap(project: &Project<'_>, returning_job: u64) -> Attempt<u64> {
    let job = project.client.jobs(Some(MODEL)).await?.first().map_or(0, |job| job.number);
    let request = SwapRunRequest {
        name: MODEL.into(),
        job,
        tables: vec![MODEL.into()],
        stopped_epoch: 0,
        returning_job,
    };
    loop {
        match runs::swap(&project.client, &request).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => project.turn.wait_for(&error).await,
            swapped => return Ok(swapped.map(|()| job)?),
        }
    }
}
