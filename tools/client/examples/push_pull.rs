//! Trains the rows of a table toward 1. The argument is the cluster's endpoints.

use evershard::{Client, ClientOptions, Error, TableDefinition, definition};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".to_owned());
    let client = Client::connect(&endpoints, ClientOptions::default()).await?;
    let wanted = TableDefinition {
        initializer: definition::normal(0.0, 0.01, 7),
        ..definition::sparse("rust-items", 16, definition::adagrad(0.5))
    };
    let items = client.create_table(wanted).await?;

    let ids: Vec<u64> = (0..1000).collect();
    let mut rows = vec![0.0_f32; ids.len() * items.dim()];
    for _ in 0..50 {
        items.pull(&ids, &mut rows).await?;
        let gradients: Vec<f32> = rows.iter().map(|weight| weight - 1.0).collect();
        items.push(&ids, &gradients).await?;
    }

    assert!(items.pull_vec(&ids).await?.iter().all(|weight| (weight - 1.0).abs() < 0.01));
    println!("{} rows converged", ids.len());
    client.close().await;
    Ok(())
}
