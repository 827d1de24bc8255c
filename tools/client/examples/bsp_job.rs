//! Two workers train in a synchronous job, and resume if restarted. The argument is the cluster's endpoints.

use evershard::{Client, ClientOptions, Error, Job, JobOptions, Table, definition};

const STEPS: u64 = 20;

async fn train(job: &Job, table: &Table, rank: u32) -> Result<(), Error> {
    let mut worker = job.worker(rank).await?;
    // The cursor is empty until the rank's first tick.
    let first = <[u8; 8]>::try_from(worker.cursor()).map_or(0, u64::from_le_bytes);
    for position in first..STEPS {
        worker.push(table, &[7], &[-1.0]).await?;
        worker.tick(&(position + 1).to_le_bytes()).await?;
    }
    worker.leave().await
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".to_owned());
    let client = Client::connect(&endpoints, ClientOptions::default()).await?;
    let table = client.create_table(definition::sparse("rust-steps", 1, definition::sgd(1.0))).await?;

    let options = JobOptions { workers: 2, ..Default::default() };
    let job = client.job("rust-job", options).await?;
    tokio::try_join!(train(&job, &table, 0), train(&job, &table, 1))?;

    assert_eq!(table.pull_vec(&[7]).await?, [2.0 * STEPS as f32]);
    println!("{STEPS} steps of two workers counted exactly once");
    client.close().await;
    Ok(())
}
