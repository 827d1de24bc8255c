//! A run is replaced twice by its own fork, discarded and brought back. A rewind must then find only its ancestors.
//!
//! ```text
//! 1 - 2             "common" is at 1. "left" is at 2, and the first promotion abandons it
//!  \- 2' - 3'       each step is a fork's, which then takes the run's name
//! ```

use evershard::runs;

use super::Attempt;
use super::come_back::swap;
use super::project::{MODEL, Project};

const COPY: &str = "copy";

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    if !project.has_histories().await? {
        return Ok(());
    }
    let url = &project.turn.world.url;
    project.turn.begin();
    train(project, MODEL, 1).await?;
    project.save("common").await?;
    for gain in [10, 100] {
        project.ctl(&["run", "fork", MODEL, COPY, "--url", url, "--replace", "--yes"], |_| false).await?;
        if gain == 10 {
            train(project, MODEL, 1000).await?;
            project.save("left").await?;
        }
        train(project, COPY, gain).await?;
        project.ctl(&["run", "fork", COPY, MODEL, "--url", url, "--replace", "--yes"], |_| false).await?;
    }
    let discarded = swap(project, 0).await?;
    train(project, MODEL, 2000).await?;
    project.save("unrelated").await?;
    let replaced = swap(project, discarded).await?;
    expect(project, 111.0, "two promotions").await?;
    project.ctl(&["run", "rewind", MODEL, "--before-step", "3", "--url", url, "--yes"], |_| false).await?;
    expect(project, 1.0, "a rewind").await?;
    runs::remove_discarded(&project.client, MODEL, replaced).await?;
    for run in runs::list_kept(&project.client).await?.discarded {
        runs::remove_discarded(&project.client, &run.name, run.job).await?;
    }
    Ok(())
}

/// One start takes one step.
pub(super) async fn train(project: &Project<'_>, name: &str, gain: u16) -> Attempt {
    let mut run = project.start_named_run(name, gain).await?;
    run.step().await?;
    run.upload().await?;
    Ok(run.worker.leave().await?)
}

async fn expect(project: &Project<'_>, value: f32, after: &str) -> Attempt {
    // A start checks that the local state belongs to the table.
    let run = project.start_run(value as u16 + 1).await?;
    if run.value != value {
        return Err(project.wrong(format_args!("after {after}, the run has {}, not {value}", run.value)));
    }
    project.turn.world.comparisons.update(|count| count + 1);
    run.upload().await?;
    Ok(run.worker.leave().await?)
}
