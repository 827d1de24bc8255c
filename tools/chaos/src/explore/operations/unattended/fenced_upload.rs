//! A fenced worker uploads its last state, and its successor continues from that.

use std::time::Duration;

use super::Attempt;
use super::project::{MODEL, Project};
use super::trainer::upload;

/// Only the fenced worker has the state of this step.
const LAST: u64 = 3;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let old = project.strand(project.start(MODEL, LAST - 1).await?).await?;
    let world = project.turn.world;
    let late = old.after_fencing();
    project.turn.begin();
    project.expect_fenced(&old, "without after_fencing").await?;
    let client = world.connect_to(&project.namespace).await?;
    if let Err(error) = upload(&client, MODEL, &late, &[LAST]).await {
        return Err(project.wrong(format_args!("a fenced worker's upload failed: {error}")));
    }
    match late.watch(0, Duration::ZERO).await {
        Ok(seen) if seen.clock == LAST && seen.state.as_ref().is_some_and(|state| state.clocks == [LAST]) => {
        }
        other => {
            return Err(project.wrong(format_args!("a fenced worker uploaded {LAST}, but reads {other:?}")));
        }
    }
    project.resume(project.join(MODEL).await?, LAST, &old).await
}
