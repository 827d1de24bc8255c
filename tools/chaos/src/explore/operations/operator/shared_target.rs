//! Two clusters save different models to one target. Neither a prune nor a follower may take one for the other.

use std::time::Duration;

use evershard::{CheckpointOptions, Client, definition};

use super::schedules::Project;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::backups::is_in_the_way;
use crate::explore::operations::faults::hold;
use crate::explore::operations::target;
use crate::explore::turn::Turn;

const TABLE: &str = "model";

/// Sets the model's only weight, and returns the name of a checkpoint of it.
async fn save(turn: &Turn<'_>, client: &Client, weight: f32) -> Outcome<String> {
    let world = turn.world;
    client.create_table(definition::sparse(TABLE, 1, None)).await?.assign(&[0], &[weight]).await?;
    loop {
        let from = world.now();
        let name = world.unique_name("shared");
        match client.checkpoint(&world.url, &name, CheckpointOptions::default()).await {
            Ok(_) => {
                turn.progress();
                return Ok(name);
            }
            Err(error) if is_in_the_way(&error) || world.was_disturbed(from).await => {
                turn.wait_for(format_args!("a checkpoint: {error}")).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Lets the namespace `copy` follow the project's checkpoints, and checks its weight.
async fn expect_followed(turn: &Turn<'_>, project: &Project<'_>, copy: &str, weight: f32) -> Outcome {
    let world = turn.world;
    let source = ["--from", &world.url, "--from-namespace", &project.namespace];
    let words = [&["--namespace", copy, "checkpoint", "follow", "--once"][..], &source].concat();
    loop {
        let from = world.now();
        let reply = world.ctl(&words).await?;
        if reply.is_success() {
            break;
        }
        if reply.code != Some(3) && !world.was_disturbed(from).await {
            return Err(Stop::failed(format_args!("cannot follow: {}", reply.text())));
        }
        turn.wait_for(format_args!("the follower: {}", reply.text())).await;
    }
    let found = world.connect_to(copy).await?.table(TABLE).await?.pull_vec(&[0]).await?;
    if found != [weight] {
        return Err(Stop::wrong(
            "shared target",
            format_args!("the source has {weight}, and its copy {found:?}"),
        ));
    }
    world.comparisons.update(|count| count + 1);
    turn.progress();
    Ok(())
}

pub(super) async fn run(turn: &Turn<'_>) -> Outcome<bool> {
    let world = turn.world;
    let (project, own) = Project::new(turn).await?;
    let (other_cluster, other) = project.start_other_cluster().await?;
    let copy = world.unique_name("served");
    save(turn, &own, 1.0).await?;
    expect_followed(turn, &project, &copy, 1.0).await?;
    turn.begin();
    let own_last = save(turn, &own, 2.0).await?;
    save(turn, &other, -1.0).await?;
    let other_last = save(turn, &other, -2.0).await?;
    hold(turn, Duration::ZERO).await;
    let rule = ["--to", &world.url, "--keep-last=1", "--yes"];
    let words = [&["--namespace", &project.namespace, "checkpoint", "prune"][..], &rule].concat();
    target::run(turn, &words, |_| false).await?;
    let left = Vec::from_iter(target::listing(turn, &project.namespace).await?.into_iter().map(|it| it.name));
    if !(left.contains(&own_last) && left.contains(&other_last)) {
        let what = format_args!("two models end in {own_last} and {other_last}, but a prune left {left:?}");
        return Err(Stop::wrong("shared target", what));
    }
    expect_followed(turn, &project, &copy, 2.0).await?;
    drop((other, other_cluster));
    project.remove(&own).await;
    project.remove(&world.connect_to(&copy).await?).await;
    Ok(true)
}
