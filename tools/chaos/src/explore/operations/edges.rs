//! Sizes next to a limit. A request within the limit works, and one beyond it is refused as invalid.

use evershard::streams::SourcePartition;
use evershard::{Client, Error, ErrorKind, JobOptions, TopKOptions, definition};
use evershard_proto::limits::{
    CURSOR_BYTES_MAX, DIM_MAX, OPEN_PARTITIONS_MAX, PARTITION_NAME_BYTES_MAX, PULL_REPLY_BYTES_MAX,
    TABLE_NAME_BYTES_MAX, TOP_K_MAX,
};
use serde::{Deserialize, Serialize};

use super::jobs::is_fenced;
use super::seeks::{JOB, report};
use super::tenants::limits::drop_all;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::encode;
use crate::explore::turn::Turn;

const TABLE: &str = "rows";
const WIDE_DIM: usize = 4096;

/// What is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Edge {
    Dim,
    /// Rows that fill one reply, and several push messages.
    MessageRows,
    TableName,
    TopK,
    Cursor,
    PartitionName,
    Partitions,
}

impl Edge {
    pub(crate) const ALL: [Edge; 7] = [
        Edge::Dim,
        Edge::MessageRows,
        Edge::TableName,
        Edge::TopK,
        Edge::Cursor,
        Edge::PartitionName,
        Edge::Partitions,
    ];

    fn limit(self) -> usize {
        match self {
            Edge::Dim => DIM_MAX as usize,
            Edge::MessageRows => PULL_REPLY_BYTES_MAX / (WIDE_DIM * size_of::<f32>()),
            Edge::TableName => TABLE_NAME_BYTES_MAX,
            Edge::TopK => TOP_K_MAX as usize,
            Edge::Cursor => CURSOR_BYTES_MAX,
            Edge::PartitionName => PARTITION_NAME_BYTES_MAX,
            Edge::Partitions => OPEN_PARTITIONS_MAX,
        }
    }

    /// Returns whether what was stored came back.
    async fn attempt(self, client: &Client, size: usize) -> Result<bool, Error> {
        let named = |name| SourcePartition { name, end: 1, ..SourcePartition::default() };
        match self {
            Edge::Dim => round_trip(client, TABLE, size, 1).await,
            Edge::MessageRows => round_trip(client, TABLE, WIDE_DIM, size).await,
            Edge::TableName => round_trip(client, &"n".repeat(size), 1, 1).await,
            Edge::TopK => {
                round_trip(client, TABLE, 1, 3).await?;
                let found =
                    client.table(TABLE).await?.top_k(&[1.0], size as u32, TopKOptions::default()).await?;
                Ok(found.first().is_some_and(|best| (0..3).all(|id| best.ids.contains(&id))))
            }
            Edge::Cursor => {
                let (job, cursor) = (client.job(JOB, JobOptions::default()).await?, vec![7; size]);
                let mut worker = job.worker(0).await?;
                worker.tick(&cursor).await?;
                worker.leave().await?;
                Ok(job.worker(0).await?.cursor() == cursor)
            }
            Edge::PartitionName => Ok(report(client, vec![named("p".repeat(size))]).await? == 1),
            Edge::Partitions => {
                let seen = (0..size).map(|number| named(number.to_string())).collect();
                Ok(report(client, seen).await? == size)
            }
        }
    }
}

async fn round_trip(client: &Client, name: &str, dim: usize, rows: usize) -> Result<bool, Error> {
    let table = client.create_table(definition::sparse(name, dim as u32, definition::sgd(1.0))).await?;
    let ids = Vec::from_iter(0..rows as u64);
    let values = encode(&ids, dim, 3.0);
    table.assign(&ids, &values).await?;
    Ok(table.pull_vec(&ids).await? == values)
}

/// Works in a namespace of its own, and leaves it empty.
pub(crate) async fn probe(turn: &Turn<'_>, edge: Edge, excess: isize) -> Outcome<bool> {
    let world = turn.world;
    // A job that is full ignores further partitions until others are gone.
    let excess = if edge == Edge::Partitions { excess.min(0) } else { excess };
    // The client splits what does not fit into one message.
    let (size, is_valid) =
        (edge.limit().saturating_add_signed(excess), excess <= 0 || edge == Edge::MessageRows);
    let _catalog = world.catalog.read().await;
    let (client, from) = (world.connect_to(&world.unique_name("edge")).await?, world.now());
    turn.begin();
    let took_effect = match edge.attempt(&client, size).await {
        Ok(true) if is_valid => true,
        Err(error) if !is_valid && error.kind() == ErrorKind::Invalid => true,
        Err(error) if is_fenced(&error) && world.was_disturbed(from).await => false,
        Err(error) => return Err(error.into()),
        Ok(_) => {
            let what = if is_valid { "was not read back" } else { "was accepted" };
            return Err(Stop::wrong("limits", format_args!("{edge:?} of size {size} {what}")));
        }
    };
    world.comparisons.update(|count| count + 1);
    turn.until(async || drop_all(&client).await.map_err(|error| error.to_string())).await;
    client.close().await;
    Ok(took_effect)
}
