//! Continues a push past its deadline without applying it twice. The argument is the cluster's endpoints.

use evershard::{Client, ClientOptions, Error, PushReceipt, Table, definition};

async fn push_with_retries(table: &Table, ids: &[u64], gradients: &[f32]) -> Result<PushReceipt, Error> {
    let mut outcome = table.push(ids, gradients).await;
    for _ in 0..3 {
        let Err(Error::PartialPush(partial)) = &outcome else { break };
        let Some(handle) = partial.retry() else { break };
        outcome = handle.wait().await;
    }
    outcome
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".to_owned());
    let client = Client::connect(&endpoints, ClientOptions::default()).await?;
    let table = client.create_table(definition::sparse("rust-counts", 1, definition::sgd(1.0))).await?;

    table.assign(&[1, 2], &[0.0, 0.0]).await?;
    let receipt = push_with_retries(&table, &[1, 2, 2], &[-1.0; 3]).await?;
    assert_eq!(table.pull_vec(&[1, 2]).await?, [1.0, 2.0]);
    println!("{} rows updated", receipt.rows);
    client.close().await;
    Ok(())
}
