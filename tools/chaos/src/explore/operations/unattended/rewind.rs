//! A live run is rewound twice under a schedule with retention rules, beside a job that must not change.
//!
//! ```text
//! 2 - 4         the first rewind abandons 4
//!  \- 2' - 6'   the second returns to 2', which retention has kept
//! ```

use evershard::{CheckpointSchedule, Retention};

use super::project::{MODEL, Project};
use super::{Attempt, Failure};
use crate::explore::finding::Stop;
use crate::mirrored_run::MirroredRun;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let mut neighbor = project.start("neighbor", 1).await?;
    let (mut run, mut values) = (project.start_run(1).await?, vec![0.0]);
    for (every_steps, end, gain) in [(2, 4, 10), (6, 6, 100)] {
        let schedule = CheckpointSchedule {
            url: project.turn.world.url.clone(),
            every_ms: 0,
            every_steps,
            keep_last: 3,
        };
        let retention = Retention { keep_hourly: 1, keep_daily: 1, prune_archive: true };
        project.job(&project.client, MODEL).await?.set_checkpoints_with(schedule, retention).await?;
        for step in run.worker.clock() + 1..=end {
            run.step().await?;
            run.upload().await?;
            values.push(run.value);
            if step % every_steps == 0 {
                await_checkpoint(project, step).await?;
            }
        }
        neighbor.train_to(end).await?;
        run = rewind(project, end, gain).await?;
        let step = run.worker.clock();
        // After a fault, the schedule can repeat a checkpoint a step later.
        let is_expected = step == 2 || (step < end && project.was_disturbed().await);
        if !is_expected || run.value != values[step as usize] {
            return Err(
                project.wrong(format_args!("a rewind of {values:?} gave {} at step {step}", run.value))
            );
        }
        values.truncate(step as usize + 1);
        neighbor.expect_at(end).await?;
        // For serving copies.
        await_checkpoint(project, step).await?;
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(run.worker.leave().await?)
}

pub(super) async fn await_checkpoint(project: &Project<'_>, step: u64) -> Attempt {
    loop {
        let last =
            project.client.jobs(Some(MODEL)).await?.pop().and_then(|job| job.scheduled).unwrap_or_default();
        if last.step == step && !last.name.is_empty() {
            project.turn.progress();
            return Ok(());
        }
        let what = format!("a checkpoint of step {step} in {}: {}", project.namespace, last.failure);
        project.turn.wait_for(what).await;
    }
}

/// Repeats the command after a failure, which returns to the same step if the first one took effect.
async fn rewind(project: &Project<'_>, before: u64, gain: u16) -> Attempt<MirroredRun> {
    let (turn, before) = (project.turn, before.to_string());
    let words =
        ["--namespace", &project.namespace, "run", "rewind", MODEL, "--before-step", &before, "--yes"];
    turn.begin();
    loop {
        let reply = turn.world.ctl(&words).await?;
        if reply.is_success() {
            return project.start_run(gain).await;
        }
        let what = format!("the rewind in {}: {}", project.namespace, reply.text());
        let is_in_the_way =
            ["being restored", "restore is in progress"].iter().any(|cause| what.contains(cause));
        if !is_in_the_way && !project.was_disturbed().await {
            return Err(Failure::Stop(Stop::failed(what)));
        }
        turn.wait_for(what).await;
    }
}
