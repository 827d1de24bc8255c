//! A process writes to a table directly while its worker is replaced. Nothing of it may apply once the successor has joined.

use evershard::fence::Fence;
use futures_util::future::join;

use super::Attempt;
use super::project::{MODEL, Project};
use super::trainer::DIM;

/// Beyond the trainer's rows, and on every shard.
const IDS: std::ops::Range<u64> = 100..116;
const WRITES_MAX: usize = 20;

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let old = project.start(MODEL, 1).await?;
    let table = old.client.table(MODEL).await?;
    let ids = Vec::from_iter(IDS);
    let ones = vec![1.0; ids.len() * DIM];
    table.add(&ids, &ones).await?;
    project.turn.begin();
    let writing = async {
        let mut acknowledged = 1;
        while acknowledged < WRITES_MAX && table.add(&ids, &ones).await.is_ok() {
            acknowledged += 1;
        }
        acknowledged as f32
    };
    let succeeding = async {
        let new = project.join(MODEL).await?;
        let rows = new.client.table(MODEL).await?.pull_vec(&ids).await?;
        Attempt::Ok((new, rows))
    };
    let (acknowledged, joined) = join(writing, succeeding).await;
    let (new, at_join) = joined?;
    project.turn.progress();
    for refused in [
        table.assign(&ids, &ones).await.map(drop),
        table.remove(&ids).await.map(drop),
        table.clear().await.map(drop),
    ] {
        if refused.is_ok() {
            return Err(project.wrong(format_args!("a replaced worker's direct write was acknowledged")));
        }
    }
    let rows = new.client.table(MODEL).await?.pull_vec(&ids).await?;
    if rows != at_join || rows.iter().any(|sum| !(acknowledged..=acknowledged + 1.0).contains(sum)) {
        let what = format_args!(
            "{acknowledged} writes were acknowledged, the successor read {at_join:?}, and later {rows:?}"
        );
        return Err(project.wrong(what));
    }
    project.turn.world.comparisons.update(|count| count + 1);
    let tickets = [&old.worker, &new.worker].map(|worker| format!("{}:late", Fence::of(worker).ticket()));
    new.worker.leave().await?;
    if project.has_histories().await? { write_late(project, &tickets).await } else { Ok(()) }
}

/// Only the last worker of a rank may write after its end, and only until the next one joins.
async fn write_late(project: &Project<'_>, [replaced, last]: &[String; 2]) -> Attempt {
    let table = project.client.table(MODEL).await?;
    let replaced = Fence::new(&project.client, replaced.parse()?).table(&table);
    let last = Fence::new(&project.client, last.parse()?).table(&table);
    let ids = [IDS.start];
    last.assign(&ids, &[-1.0; DIM]).await?;
    let is_refused = replaced.assign(&ids, &[-2.0; DIM]).await.is_err();
    let next = project.join(MODEL).await?;
    let is_refused = is_refused && last.assign(&ids, &[-3.0; DIM]).await.is_err();
    let row = table.pull_vec(&ids).await?;
    if !is_refused || row != [-1.0; DIM] {
        return Err(
            project.wrong(format_args!("a late write came after a later start, and the row is {row:?}"))
        );
    }
    Ok(next.worker.leave().await?)
}
