//! Copies a table into one of another definition, and lets that take its name. For the Python package and `evershardctl`; not a
//! stable interface.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_proto::key::key_of;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::run_service_client::RunServiceClient;
use evershard_proto::v1::{CopyRowsRequest, NewWeights, ReplaceTablesRequest};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::group_call::{GroupCall, To};
use crate::local_state::LocalStates;
use crate::{Error, Table};

/// Shards that are read at a time.
const SHARDS_AT_ONCE: usize = 8;
/// The servers wait for all shards.
const PATIENCE: Duration = Duration::from_secs(25);

/// A copy of all records. It writes only ids that the target lacks, so it can be repeated.
#[derive(Debug, Clone, Copy)]
pub struct RowCopy<'a> {
    /// Nothing should write to it meanwhile.
    pub source: &'a Table,
    /// Of the same client.
    pub target: &'a Table,
    /// Copies optimizer state too, if it means the same in both tables.
    pub with_state: bool,
    /// The rows' last step, if only the target counts steps.
    pub step: u64,
}

impl<'a> RowCopy<'a> {
    /// Copies everything, within the servers.
    pub fn all(self) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let inner = &self.source.bound.inner;
            let routing = inner.routing.table(inner.deadline()).await?;
            let copies = Vec::from_iter(routing.ranges().map(|(_, keys)| self.range(keys, None)));
            stream::iter(copies).buffer_unordered(SHARDS_AT_ONCE).try_collect().await
        })
    }

    /// Copies the records that follow the id `after` in a scan of the source, up to the last of `ids`, which get the weights
    /// `rows`. Without `ids`, it copies the admission counts that follow the scan's last row.
    pub fn with_weights(
        self,
        after: Option<u64>,
        ids: &[u64],
        rows: &[f32],
    ) -> BoxFuture<'a, Result<(), Error>> {
        let key = |id: &u64| key_of(self.source.number(), *id);
        let Some(first) = after.map_or(Some(0), |id| key(&id).checked_add(1)) else {
            return Box::pin(async { Ok(()) });
        };
        let keys = Bytes::from(Vec::from_iter(ids.iter().map(|id| key(id).to_le_bytes())).into_flattened());
        let rows = Bytes::from(Vec::from_iter(rows.iter().map(|value| value.to_le_bytes())).into_flattened());
        let mut weights = NewWeights { keys, rows, crc32: 0 };
        weights.crc32 = weights.checksum();
        self.range(first..=ids.last().map_or(u64::MAX, key), Some(weights))
    }

    fn range(
        self,
        keys: RangeInclusive<u64>,
        weights: Option<NewWeights>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let RowCopy { source, target, with_state, step } = self;
            target.bound.binding.note_write();
            let inner = &source.bound.inner;
            let mut next_key = Some(*keys.start());
            let mut deadline = inner.deadline();
            while let Some(first_key) = next_key {
                let routing = inner.routing.table(deadline).await?;
                routing.check_table(source.number(), source.name())?;
                routing.check_table(target.number(), target.name())?;
                let group = routing.shards[routing.shard_of(first_key)].group;
                let request = CopyRowsRequest {
                    group,
                    source: source.number(),
                    target: target.number(),
                    first_key,
                    last_key: *keys.end(),
                    with_state,
                    step,
                    weights: weights.clone(),
                };
                let call = GroupCall { operation: "copy rows from", group, to: To::Leader, deadline };
                let take = |reply| match reply {
                    Reply::CopyRows(reply) if reply.next_key.is_none_or(|key| key > first_key) => {
                        Ok(reply.next_key)
                    }
                    _ => Err("the reply does not match the request".into()),
                };
                match call.ask(inner, Request::CopyRows(request), take).await {
                    Err(error)
                        if error.is_gone()
                            && inner.routing.splits.contains(group)
                            && Instant::now() < deadline => {}
                    copied => {
                        next_key = copied?;
                        deadline = inner.deadline();
                    }
                }
            }
            Ok(())
        })
    }
}

/// Makes the worker's tick at `clock` give each of `names` to its draft, and drop the tables `dropped`.
pub async fn replace_at_tick(
    worker: &LocalStates,
    clock: u64,
    names: Vec<String>,
    dropped: Vec<String>,
) -> Result<(), Error> {
    let request = &ReplaceTablesRequest { worker: Some(worker.worker), clock, names, dropped };
    let ask = |channel| async move { RunServiceClient::new(channel).replace_tables(request.clone()).await };
    let inner = &worker.client.inner;
    inner.jobs.ask("replace tables", inner.deadline() + PATIENCE, PATIENCE, ask).await.map(drop)
}

/// Follows that tick. Returns when the worker's client finds the tables under their new names.
pub async fn await_replacement(worker: &LocalStates) -> Result<(), Error> {
    replace_at_tick(worker, 0, Vec::new(), Vec::new()).await?;
    worker.client.inner.refresh_numbers().await.map(drop)
}
