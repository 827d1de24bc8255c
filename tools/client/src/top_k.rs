//! Exact top-k search: every shard scans its rows, and the client merges their best.
//!
//! A scan may take longer than the client's timeout. That timeout limits how long a shard may stay unavailable.

use std::time::Instant;

use bytes::Bytes;
use evershard_proto::failure::Action;
use evershard_proto::limits::{MESSAGE_BYTES_MAX, TOP_K_ITEMS_MAX, TOP_K_QUERIES_MAX};
use evershard_proto::top_k::{result_of, seal};
use evershard_proto::v1::search_service_client::SearchServiceClient;
use evershard_proto::v1::{
    Consistency, ErrorDetail, ErrorKind, IdList, Matches, Metric, SearchShardRequest, TopKQuery, TopKReply,
};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use tonic::service::interceptor::InterceptedService;

use crate::Error;
use crate::acked::ONLY_THE_LEADER;
use crate::asked::AskUnder;
use crate::backoff::Backoff;
use crate::bound::Bound;
use crate::context::Inner;
use crate::error::detail_of;
use crate::node_channel::passing;
use crate::replica_call::ReadTerms;

/// Options of [`crate::Table::top_k`].
#[derive(Debug, Clone, Copy, Default)]
pub struct TopKOptions<'a> {
    /// How rows are scored. Defaults to the dot product.
    pub metric: Metric,
    /// Ids that are never returned: no list, one for all queries, or one per query.
    pub exclude: &'a [&'a [u64]],
    /// Which replicas may search. With [`Consistency::Any`] and [`Consistency::Bounded`], followers do the
    /// work.
    pub consistency: Consistency,
    /// The staleness bound for [`Consistency::Bounded`], in milliseconds.
    pub max_staleness_ms: u32,
    /// With [`Consistency::Any`] or [`Consistency::Bounded`]: only this node's replicas answer.
    pub node: Option<u64>,
}

pub(crate) fn search<'a>(
    table: &'a Bound,
    vectors: &'a [f32],
    k: u32,
    options: TopKOptions<'a>,
) -> BoxFuture<'a, Result<Vec<Matches>, Error>> {
    Box::pin(async move {
        let TopKOptions { consistency, max_staleness_ms, node, .. } = options;
        let terms = ReadTerms { consistency, max_staleness_ms, node, min_index: 0 };
        terms.check()?;
        let mut all = Vec::new();
        for query in requests(vectors, table.dim(), k, options)? {
            let mut deadline = None;
            let best = loop {
                match search_all_shards(table, &query, terms).await {
                    Err(error)
                        if error.is_gone()
                            && Instant::now() < *deadline.get_or_insert(table.inner.deadline()) => {}
                    best => break best?,
                }
            };
            all.extend(best.matches);
        }
        Ok(all)
    })
}

/// Cuts the queries into checked requests within the limits.
fn requests(vectors: &[f32], dim: usize, k: u32, options: TopKOptions<'_>) -> Result<Vec<TopKQuery>, Error> {
    let (exclude, count) = (options.exclude, vectors.len().div_ceil(dim));
    let is_shared = exclude.len() <= 1;
    if !is_shared && exclude.len() != count {
        let what = format!("top-k: {} lists of ids to exclude for {count} queries", exclude.len());
        return Err(Error::refused(ErrorKind::LengthMismatch, what));
    }
    let list = |ids: &&[u64]| IdList { ids: ids.to_vec() };
    let (mut requests, mut items) = (Vec::<TopKQuery>::new(), TOP_K_ITEMS_MAX);
    for (at, vector) in vectors.chunks(dim).enumerate() {
        let own = exclude.get(at).filter(|_| !is_shared);
        let cost =
            own.map_or(0, |ids| ids.len()).max(dim).max(k as usize).max(TOP_K_ITEMS_MAX / TOP_K_QUERIES_MAX);
        items += cost;
        if items > TOP_K_ITEMS_MAX {
            items = cost;
            let exclude = exclude.first().filter(|_| is_shared).map(list).into_iter().collect();
            requests.push(TopKQuery { vectors: Vec::new(), k, metric: options.metric.into(), exclude });
        }
        if let Some(request) = requests.last_mut() {
            request.vectors.extend(vector);
            request.exclude.extend(own.map(list));
        }
    }
    for request in &requests {
        request.check(dim).map_err(|(kind, what)| Error::refused(kind, what))?;
    }
    Ok(requests)
}

async fn search_all_shards(table: &Bound, query: &TopKQuery, terms: ReadTerms) -> Result<TopKReply, Error> {
    let routing = table.inner.routing.table(table.inner.deadline()).await?;
    let number = table.number();
    routing.check_table(number, table.name())?;
    let (sealed, mut best) = (seal(query), TopKReply::default());
    let mut scans: FuturesUnordered<_> = routing
        .shards
        .iter()
        .map(|shard| search_shard(table, (number, shard.group), &sealed, terms))
        .collect();
    while let Some(found) = scans.try_next().await? {
        query.merge(&mut best, found);
    }
    Ok(best)
}

/// Asks each follower once if the terms allow it, and then the leader until it answers.
async fn search_shard(
    table: &Bound,
    (number, group): (u32, u64),
    query: &Bytes,
    terms: ReadTerms,
) -> Result<TopKReply, Error> {
    let (inner, routing) = (&table.inner, &table.inner.routing);
    let is_bounded = terms.consistency == Consistency::Bounded;
    let mut request = SearchShardRequest {
        group,
        table: number,
        consistency: terms.consistency.into(),
        max_staleness_ms: terms.max_staleness_ms,
        min_index: if is_bounded { routing.acked.of(group) } else { 0 },
        query: query.clone(),
    };
    let address_of =
        |node| routing.address_of(node).ok_or_else(|| Error::invalid(format!("there is no node {node}")));
    let chosen = terms.node.map(address_of).transpose()?;
    if chosen.is_none() && (is_bounded || terms.consistency == Consistency::Any) {
        let followers =
            if request.min_index == ONLY_THE_LEADER { Vec::new() } else { routing.followers(group) };
        for address in followers {
            match attempt(inner, &address, request.clone()).await {
                Ok(found) => return Ok(found),
                Err(_) => routing.avoid(group, &address),
            }
        }
        if is_bounded {
            (request.consistency, request.min_index) = (Consistency::Leader.into(), 0);
        }
    }
    let (started, mut deadline, mut backoff) = (Instant::now(), None, Backoff::default());
    loop {
        let address = chosen.clone().or_else(|| routing.leader(group)).unwrap_or_default();
        let detail = match inner.stop.run_until_cancelled(attempt(inner, &address, request.clone())).await {
            None => return Err(Error::Closed),
            Some(Ok(found)) => return Ok(found),
            Some(Err(detail)) if detail.kind().action().retries() => detail,
            Some(Err(detail)) => return Err(Error::refused(detail.kind(), detail.message)),
        };
        let deadline = *deadline.get_or_insert(inner.deadline());
        if !routing.hear_of_recovery(&detail) && detail.kind().action() != Action::BackOff {
            routing.hint(group, &address, Some(&detail.leader_address));
        }
        tokio::time::sleep(backoff.pause_after(&detail)).await;
        if detail.leader_address.is_empty() {
            // A failure shows in the next attempt.
            let _ = routing.refresh(deadline).await;
        }
        if routing.is_gone(group) {
            return Err(Error::gone(group));
        }
        if Instant::now() >= deadline {
            let (operation, last) = (format!("search group {group}"), routing.explain(group, detail.message));
            return Err(Error::Unavailable {
                operation,
                tried: vec![address],
                last,
                elapsed: started.elapsed(),
            });
        }
        inner.stats.retried();
    }
}

async fn attempt(
    inner: &Inner,
    address: &str,
    request: SearchShardRequest,
) -> Result<TopKReply, ErrorDetail> {
    let channel = InterceptedService::new(
        inner.routing.unary_channel(address)?,
        AskUnder::epoch(inner.routing.recovery_epoch()),
    );
    let mut client = SearchServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let events = match tokio::time::timeout(inner.options.attempt_timeout, client.search_shard(request)).await
    {
        Ok(events) => events.map_err(|status| detail_of(&status))?,
        Err(_) => return Err(passing(format!("{address}: no answer in time"))),
    };
    result_of(events.into_inner()).await.map_err(|status| detail_of(&status))
}
