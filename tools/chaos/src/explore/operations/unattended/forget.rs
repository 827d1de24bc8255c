//! Two rows are forgotten while their run is forked, and one of them is written again. No return brings an old row back.

use super::Attempt;
use super::project::{MODEL, Project};
use super::promotion::train;

const COPY: &str = "copy";
/// The run itself trains none of them. The first two are forgotten.
const IDS: [u64; 3] = [101, 102, 103];

pub(super) async fn run(project: &Project<'_>, erases: bool) -> Attempt {
    if !project.has_histories().await? {
        return Ok(());
    }
    let url = &project.turn.world.url;
    let fork = async |checkpoint| {
        let words =
            ["run", "fork", MODEL, COPY, "--checkpoint", checkpoint, "--url", url, "--replace", "--yes"];
        project.ctl(&words, |_| false).await
    };
    project.turn.begin();
    train(project, MODEL, 1).await?;
    write(project, &IDS, 5.0).await?;
    project.save("before").await?;
    tokio::try_join!(
        fork("before"),
        project.ctl(&["table", "forget", MODEL, "101", "102", "--yes"], |_| false)
    )?;
    for table in [MODEL, COPY] {
        expect(project, table, [0.0, 0.0, 5.0], "forget").await?;
    }
    write(project, &IDS[1..2], 7.0).await?;
    project.save("after").await?;
    if erases {
        // The marker of a checkpoint that has failed keeps the old files for a while.
        project.ctl(&["checkpoint", "erase", "--from", url], |reply| reply.contains("bytes_deleted")).await?;
    }
    for (checkpoint, second) in [("before", 0.0), ("after", 7.0)] {
        project
            .ctl(&["run", "rewind", MODEL, "--checkpoint", checkpoint, "--url", url, "--yes"], |_| false)
            .await?;
        expect(project, MODEL, [0.0, second, 5.0], checkpoint).await?;
    }
    for run in evershard::runs::list_kept(&project.client).await?.discarded {
        evershard::runs::remove_discarded(&project.client, &run.name, run.job).await?;
    }
    Ok(())
}

async fn write(project: &Project<'_>, ids: &[u64], value: f32) -> Attempt {
    let table = project.turn.world.connect_to(&project.namespace).await?.table(MODEL).await?;
    table.assign(ids, &vec![value; ids.len() * table.dim()]).await?;
    table.client().close().await;
    Ok(())
}

async fn expect(project: &Project<'_>, name: &str, wanted: [f32; 3], after: &str) -> Attempt {
    let table = project.client.table(name).await?;
    let found = Vec::from_iter(table.pull_vec(&IDS).await?.into_iter().step_by(table.dim()));
    if found != wanted {
        return Err(project.wrong(format_args!("after {after}, {name} has {found:?}, not {wanted:?}")));
    }
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(())
}
