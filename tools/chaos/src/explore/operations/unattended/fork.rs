//! A run is forked while it trains. The copy is the run at one of its steps, and then each goes its own way.

use super::project::{MODEL, Project};
use super::{Attempt, Failure};
use crate::explore::finding::Stop;

const COPY: &str = "copy";
const STEPS: u64 = 4;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let mut source = project.start_run(1).await?;
    source.step().await?;
    source.upload().await?;
    let train = async {
        while source.worker.clock() < STEPS {
            source.step().await?;
            source.upload().await?;
        }
        Ok(())
    };
    tokio::try_join!(fork(project), train)?;

    // A start checks that the local state belongs to the table.
    let mut copy = project.start_named_run(COPY, 100).await?;
    let step = copy.worker.clock();
    if !(1..=STEPS).contains(&step) || copy.value != step as f32 {
        return Err(project.wrong(format_args!("the copy has the value {} at step {step}", copy.value)));
    }
    copy.step().await?;
    source.step().await?;
    for (name, run) in [(MODEL, source), (COPY, copy)] {
        let found = project.client.table(name).await?.pull_vec(&[0]).await?[0];
        if found != run.value {
            return Err(project.wrong(format_args!("after a fork, {name} has {found}, not {}", run.value)));
        }
        run.upload().await?;
        run.worker.leave().await?;
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(())
}

/// Repeats the command after a failure, unless it has taken effect.
async fn fork(project: &Project<'_>) -> Attempt {
    let turn = project.turn;
    let words = ["--namespace", &project.namespace, "run", "fork", MODEL, COPY, "--url", &turn.world.url];
    turn.begin();
    loop {
        let reply = turn.world.ctl(&words).await?;
        let what = format!("the fork in {}: {}", project.namespace, reply.text());
        let is_in_the_way = ["being restored", "is in progress"].iter().any(|cause| what.contains(cause));
        if !reply.is_success() && !is_in_the_way && !project.was_disturbed().await {
            return Err(Failure::Stop(Stop::failed(what)));
        }
        if !project.client.jobs(Some(COPY)).await?.is_empty() {
            return Ok(());
        }
        turn.wait_for(what).await;
    }
}
