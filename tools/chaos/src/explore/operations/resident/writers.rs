//! The clients that write to a table while a worker trains it on resident rows. The hold makes each write wait for a commit.

use std::time::Duration;

use evershard::{Error, Worker};
use evershard_proto::key::mix64;
use tokio::time::timeout;

use super::{Others, Run, rival_of};
use crate::explore::finding::Outcome;
use crate::explore::model::{FOREIGN, encode};
use crate::explore::operations::jobs::is_fenced;

/// The longest pause before a write.
const PAUSE_MS_MAX: u64 = 800;
/// For each writer of an operation.
const WRITES_MAX: u64 = 40;

/// Adds to rows until the training is over.
pub(super) async fn add(run: &Run<'_>) -> Outcome {
    for round in (0..WRITES_MAX).filter(|_| matches!(run.training.others, Others::Add | Others::Both)) {
        let Some(ids) = next_write(run, 2 * round).await else { break };
        add_once(run, &ids).await?;
    }
    Ok(())
}

pub(super) async fn add_once(run: &Run<'_>, ids: &[u64]) -> Outcome {
    // An `add` is not fenced, so it could reach a restored table.
    let _catalog = run.turn.world.catalog.read().await;
    if !run.is_restored() {
        record(run, ids, run.table.add(ids, &encode(ids, run.table.dim(), FOREIGN))).await?;
    }
    Ok(())
}

/// Makes steps of another BSP job until the training is over.
pub(super) async fn step(run: &Run<'_>) -> Outcome {
    let mut member = None;
    for round in (0..WRITES_MAX).filter(|_| matches!(run.training.others, Others::Step | Others::Both)) {
        let Some(ids) = next_write(run, 2 * round + 1).await else { break };
        let mut own = if let Some(own) = member.take() {
            own
        } else {
            let _catalog = run.turn.world.catalog.read().await;
            if run.is_restored() {
                break;
            }
            run.join(&rival_of(run.name)).await?
        };
        match record(run, &ids, step_once(run, &mut own.worker, &ids)).await {
            Ok(()) => member = Some(own),
            Err(error) => excuse(run, error)?,
        }
    }
    let Some(member) = member else { return Ok(()) };
    member.worker.leave().await.or_else(|error| excuse(run, error))
}

async fn step_once(run: &Run<'_>, worker: &mut Worker, ids: &[u64]) -> Result<(), Error> {
    worker.push(&run.table, ids, &encode(ids, run.table.dim(), -FOREIGN)).await?;
    worker.tick(&[]).await
}

fn excuse(run: &Run<'_>, error: Error) -> Outcome {
    if run.is_restored() || is_fenced(&error) { Ok(()) } else { Err(error.into()) }
}

/// Pauses, and returns the ids to write to, or `None` if the training is over.
async fn next_write(run: &Run<'_>, round: u64) -> Option<Vec<u64>> {
    let random = mix64(run.training.salt ^ (round + 1) << 32);
    let pause = Duration::from_millis(random % PAUSE_MS_MAX);
    timeout(pause, run.has_trained.cancelled()).await.err()?;
    Some((0..run.rows).filter(|id| mix64(random ^ id).is_multiple_of(3)).collect())
}

/// Tells the model of a write. One that fails may still be applied.
async fn record<T>(
    run: &Run<'_>,
    ids: &[u64],
    write: impl Future<Output = Result<T, Error>>,
) -> Result<(), Error> {
    let world = run.turn.world;
    let number = run.spans.borrow_mut().begin_write(ids, world.now());
    write.await?;
    run.spans.borrow_mut().end_write(number, world.now());
    Ok(())
}
