//! A run loses its only host, twice, and continues from its mirror. The first worker wakes up in between.
//!
//! The second start takes several steps, so that its mirror meets the frozen, slow and draining nodes of other operations.

use std::time::Duration;

use super::Attempt;
use super::project::Project;
use crate::mirrored_run::{MirroredRun, state_of};

const STEPS: u16 = 6;
const STEP_PAUSE: Duration = Duration::from_millis(100);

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
    for _ in 1..STEPS {
        tokio::time::sleep(STEP_PAUSE).await;
        second.step().await?;
        project.turn.progress();
    }
    drop(second);
    let third = project.start_run(100).await?;
    if (third.worker.clock(), third.value) != (1 + u64::from(STEPS), f32::from(1 + 10 * STEPS)) {
        return Err(project.wrong(format_args!(
            "the run has {} at clock {}",
            third.value,
            third.worker.clock()
        )));
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(third.worker.leave().await?)
}
