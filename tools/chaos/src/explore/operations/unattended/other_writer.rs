//! Another client writes to a run's table before or while the run goes back by itself. No acknowledged write may be undone.

use evershard::ErrorKind;
use evershard::local_state::LocalStates;
use futures_util::future::join;
use tokio::time::{Duration, sleep};

use super::project::{MODEL, Project};
use super::{Attempt, Failure};
use crate::explore::operations::backups::is_in_the_way;

/// Beyond the run's row, and on every shard.
const IDS: std::ops::Range<u64> = 100..116;
/// What the other client had written before the recovery point.
const EARLIER: f32 = 1.0;
const LATER: f32 = 2.0;

/// The write begins `delay_ms` after the return, or ends before it if there is no delay.
pub(super) async fn run(project: &Project<'_>, delay_ms: Option<u64>) -> Attempt {
    if !project.has_histories().await? {
        return Ok(());
    }
    let mut run = project.start_run(1).await?;
    let other = project.turn.world.connect_to(&project.namespace).await?;
    let table = other.table(MODEL).await?;
    let ids = Vec::from_iter(IDS);
    table.assign(&ids, &vec![EARLIER; ids.len()]).await?;
    run.step().await?;
    project.turn.begin();
    while !run.keep_recovery_points().await? {
        project.turn.wait_for(format_args!("a recovery point in {}", project.namespace)).await;
    }
    run.step_without_mirror().await?;
    drop(run);

    let write = async || table.assign(&ids, &vec![LATER; ids.len()]).await;
    let (written, has_returned) = match delay_ms {
        None => (Ok(write().await?), go_back(project).await),
        Some(delay_ms) => {
            let delayed = async {
                sleep(Duration::from_millis(delay_ms)).await;
                write().await
            };
            join(delayed, go_back(project)).await
        }
    };
    let has_returned = has_returned?;
    project.turn.world.log(format_args!("    has returned: {has_returned}; the write gave {written:?}"));
    let reader = project.turn.world.connect_to(&project.namespace).await?;
    let rows = reader.table(MODEL).await?.pull_vec(&ids).await?;
    let is_right = |row: &f32| *row == LATER || (*row == EARLIER && written.is_err());
    if !rows.iter().all(is_right) {
        return Err(project.wrong(format_args!("a write gave {written:?}, and its rows are {rows:?}")));
    }
    if !has_returned && !rows.contains(&LATER) {
        return Err(
            project.wrong("a run was refused its return, although nobody has written since its point")
        );
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(())
}

/// False if the servers refuse because of another client's write.
async fn go_back(project: &Project<'_>) -> Attempt<bool> {
    loop {
        let trainer = project.join(MODEL).await?;
        if trainer.worker.clock() == 1 {
            return Ok(true);
        }
        let restored = LocalStates::of(&trainer.worker).restore_job(vec![MODEL.to_owned()], true).await;
        match restored {
            Ok(_) => return Ok(true),
            Err(error)
                if error.kind() == ErrorKind::Conflict && error.to_string().contains("has written") =>
            {
                // That ends its hold on the other shards.
                trainer.worker.leave().await?;
                return Ok(false);
            }
            Err(error) if is_in_the_way(&error) || project.was_disturbed().await => {
                project.turn.wait_for(format_args!("the restore in {}: {error}", project.namespace)).await;
            }
            Err(error) => return Err(Failure::Call(error)),
        }
    }
}
