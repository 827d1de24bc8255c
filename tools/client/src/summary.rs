//! Lets the shards reduce rows, in place of pulling them.

use std::time::Instant;

use bytes::Bytes;
use evershard_proto::cluster_version::CLUSTER_VERSION_SUMMARIES;
use evershard_proto::key::key_of;
use evershard_proto::summary::{checksum, keys_max};
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{Statistic, SummaryRequest};
use futures_util::future::try_join_all;

use crate::Error;
use crate::bound::Bound;
use crate::group_call::{GroupCall, To};

/// What [`crate::Table::summarize`] computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Of the weights.
    pub statistic: Statistic,
    /// A value for each row, and not for each column.
    pub by_row: bool,
}

pub(crate) async fn summarize(
    table: &Bound,
    ids: &[u64],
    summary: Summary,
) -> Result<Option<Vec<f64>>, Error> {
    let mut deadline = None;
    loop {
        match summarize_once(table, ids, summary).await {
            Err(error)
                if error.is_gone() && Instant::now() < *deadline.get_or_insert(table.inner.deadline()) => {}
            values => return values,
        }
    }
}

async fn summarize_once(table: &Bound, ids: &[u64], summary: Summary) -> Result<Option<Vec<f64>>, Error> {
    let routing = table.inner.routing.table(table.inner.deadline()).await?;
    if routing.routing.cluster_version < CLUSTER_VERSION_SUMMARIES {
        return Ok(None);
    }
    let number = table.number();
    routing.check_table(number, table.name())?;
    let mut keys = vec![Vec::new(); routing.shards.len()];
    let mut owners = Vec::with_capacity(ids.len());
    for id in ids {
        let key = key_of(number, *id);
        let owner = routing.shard_of(key);
        keys[owner].extend_from_slice(&key.to_le_bytes());
        owners.push(owner);
    }
    let asked = routing.shards.iter().zip(keys);
    let asked =
        asked.map(|(shard, keys)| summarize_shard(table, (number, shard.group), keys.into(), summary));
    let found = try_join_all(asked).await?;
    if !summary.by_row {
        return Ok(Some(found.concat()));
    }
    let mut found: Vec<_> = found.into_iter().map(Vec::into_iter).collect();
    Ok(Some(owners.into_iter().filter_map(|owner| found[owner].next()).collect()))
}

/// Joins the values of as many requests as the keys need.
async fn summarize_shard(
    table: &Bound,
    (number, group): (u32, u64),
    mut rest: Bytes,
    Summary { statistic, by_row }: Summary,
) -> Result<Vec<f64>, Error> {
    let mut all = Vec::new();
    while !rest.is_empty() {
        let keys = rest.split_to(rest.len().min(8 * keys_max(table.dim())));
        let expected_bytes = if by_row { keys.len() } else { 8 * table.dim() };
        let request =
            SummaryRequest { group, table: number, keys: keys.clone(), statistic: statistic.into(), by_row };
        let take = |reply| match reply {
            Reply::Summary(reply) if reply.values.len() == expected_bytes => {
                let is_whole = checksum(&keys, &reply.values) == reply.crc32;
                is_whole
                    .then_some(reply.values)
                    .ok_or_else(|| "a summary was corrupted in transit".to_owned())
            }
            _ => Err("the reply does not match the request".to_owned()),
        };
        let deadline = table.inner.deadline();
        let call = GroupCall { operation: "reduce rows at", group, to: To::Leader, deadline };
        let values = call.ask(&table.inner, Request::Summary(request), take).await?;
        all.extend(values.as_chunks().0.iter().copied().map(f64::from_le_bytes));
    }
    Ok(all)
}
