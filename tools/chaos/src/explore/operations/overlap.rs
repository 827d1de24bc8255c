//! Pulls the result of a BSP step while its tick is in flight, as `overlap=True` does.

use std::pin::pin;
use std::time::Duration;

use evershard::early_step::{EarlyStep, LogEnds};
use evershard::{CachedRows, Table};
use tokio::time::sleep;

/// Runs `tick`, and returns the rows of `ids` too if they came first. `number` varies how the pull races with the commit.
pub(super) async fn beside<T>(
    tick: impl Future<Output = T>,
    step: Option<EarlyStep>,
    (table, ids): (&Table, &[u64]),
    number: u64,
) -> (T, Option<Vec<f32>>) {
    let Some(step) = step else { return (tick.await, None) };
    let pull = async {
        let mut copy = CachedRows::new(table.clone(), ids.to_vec());
        if number.is_multiple_of(2) {
            copy.refresh().await.ok()?;
        }
        sleep(Duration::from_millis(number % 5 * 2)).await;
        let mut copies = vec![copy];
        let rows = async {
            if number % 7 < 4 {
                step.pull_ahead(&mut copies).await;
                // As a later micro-batch, which may find the step partly applied.
                sleep(Duration::from_millis(number % 11 * 2)).await;
            }
            step.pull(copies, &LogEnds::of(table, Some(step.identity())).await?).await
        };
        tokio::join!(step.announce(), rows).1.ok()?.0.pop()
    };
    let mut tick = pin!(async {
        sleep(Duration::from_millis(number % 3 * 15)).await;
        tick.await
    });
    tokio::select! {
        biased;
        rows = Box::pin(pull) => (tick.await, rows),
        ticked = &mut tick => (ticked, None),
    }
}
