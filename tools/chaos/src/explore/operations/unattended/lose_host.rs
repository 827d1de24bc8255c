//! A run loses its only host, twice, and continues from its mirror. The first worker wakes up in between.

use super::Attempt;
use super::project::Project;
use crate::mirrored_run::{MirroredRun, state_of};

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let mut first = project.start_run(1).await?;
    project.turn.begin();
    first.step().await?;
    first.prepare().await?;
    let MirroredRun { worker, mirror: zombie, id, .. } = first;
    drop(worker);
    project.await_expiry().await?;
    let mut second = project.start_run(10).await?;
    second.step().await?;
    // A node that lags may still take it.
    let _ = zombie.put(&id, 2, &state_of(2.0), 2).await;
    drop(second);
    let third = project.start_run(100).await?;
    if (third.worker.clock(), third.value) != (2, 11.0) {
        return Err(project.wrong(format_args!(
            "the run has {} at clock {}",
            third.value,
            third.worker.clock()
        )));
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(third.worker.leave().await?)
}
