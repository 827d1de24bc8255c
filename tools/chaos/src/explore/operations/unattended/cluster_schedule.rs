//! The whole cluster's schedule marks a dead job as incomplete, and spares its last complete checkpoint.
//!
//! Operations that overlap share the schedule, and the last one turns it off.

use super::Attempt;
use super::project::{MODEL, Project};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::target::listing;
use crate::explore::turn::Turn;

const SAVED: u64 = 2;
const LOST: u64 = SAVED + 1;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    set_users(project.turn, |users| users + 1).await?;
    let attempt = lose_and_restore(project).await;
    set_users(project.turn, |users| users - 1).await?;
    attempt
}

/// Turns off a schedule whose operations were abandoned, or that a rollback has brought back.
pub(crate) async fn reset(turn: &Turn<'_>) -> Outcome {
    super::archive_rule::reset(turn).await;
    if turn.world.schedule_users.get().is_some() { set_users(turn, |_| 0).await } else { Ok(()) }
}

async fn set_users(turn: &Turn<'_>, change: fn(u32) -> u32) -> Outcome {
    let world = turn.world;
    let _command = world.lock("/cluster-schedule").await;
    let users = change(world.schedule_users.get().unwrap_or(0));
    world.schedule_users.set(Some(users));
    let on = ["cluster", "schedule", "--to", &world.url, "--every-minutes=0.02", "--keep-last=1", "--yes"];
    let words: &[&str] = if users > 0 { &on } else { &["cluster", "schedule", "--off"] };
    loop {
        let (from, reply) = (world.now(), world.ctl(words).await?);
        if reply.is_success() {
            return Ok(());
        }
        if !world.was_disturbed(from).await {
            return Err(Stop::failed(format_args!("{words:?} failed without a fault: {}", reply.text())));
        }
        turn.wait_for(format_args!("the cluster's schedule: {}", reply.text())).await;
    }
}

async fn lose_and_restore(project: &Project<'_>) -> Attempt {
    let (turn, trainer) = (project.turn, project.start(MODEL, SAVED).await?);
    turn.begin();
    await_saved(project, SAVED).await?;
    let old = project.strand(trainer).await?;
    let incomplete = await_saved(project, LOST).await?;
    let complete = saved_at(project, SAVED).await?.pop();
    while saved_at(project, LOST).await?.contains(&incomplete) {
        turn.wait_for(format_args!("retention to remove {incomplete}")).await;
    }
    let left = saved_at(project, SAVED).await?;
    let Some(spared) = complete.as_ref().filter(|name| left.contains(name)) else {
        return Err(project
            .wrong(format_args!("the last complete checkpoint was {complete:?}, and {left:?} are left")));
    };
    turn.progress();
    project.resume(project.restore(LOST, Some(spared.as_str())).await?, SAVED, &old).await
}

async fn await_saved(project: &Project<'_>, step: u64) -> Attempt<String> {
    loop {
        if let Some(name) = saved_at(project, step).await?.pop() {
            project.turn.progress();
            return Ok(name);
        }
        project
            .turn
            .wait_for(format_args!("the cluster's checkpoint of step {step} in {}", project.namespace))
            .await;
    }
}

/// The checkpoints that have the job at `step`, the newest last. Exactly those of [`LOST`] must mark it as incomplete.
async fn saved_at(project: &Project<'_>, step: u64) -> Attempt<Vec<String>> {
    let (job, mut listed) = (format!(" {}/{MODEL}", project.namespace), listing(project.turn, "*").await?);
    listed.retain(|one| one.steps.get(&job) == Some(&step));
    match listed.iter().find(|one| one.incomplete.contains(&job) != (step == LOST)) {
        Some(one) => Err(project
            .wrong(format_args!("{} of step {step} marks {:?} as incomplete", one.name, one.incomplete))),
        None => Ok(listed.into_iter().map(|one| one.name).collect()),
    }
}
