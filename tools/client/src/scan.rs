//! Reading a table whole: piece by piece, shard after shard; and counting its rows.
//!
//! Invariants:
//! - a piece is as of one index of its shard, and never of a lower one than the piece before;
//! - a row that exists from the beginning of the scan to its end is in exactly one piece; one that is made, removed or made
//!   again meanwhile is in one or none;
//! - one piece is in memory at a time. Whoever answers, the next one may be another's: a scan outlives leaders and splits. It does not
//!   outlive a restore: what comes after that is of another state.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Buf;
use evershard_proto::key::id_of;
use evershard_proto::limits::USAGE_BYTES;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{Consistency, ScanReply, ScanRequest, SizeReply, SizeRequest};
use futures_util::future::BoxFuture;
use futures_util::future::try_join_all;

use crate::Error;
use crate::bound::Bound;
use crate::context::Inner;
use crate::replica_call::{AskedTerms, ReadTerms, ReplicaCall};

/// Options for [`crate::Table::scan`] and [`crate::Table::size`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// Which replicas may serve each piece. See [`crate::PullOptions::consistency`].
    pub consistency: Consistency,
    /// The staleness bound for [`Consistency::Bounded`], in milliseconds.
    pub max_staleness_ms: u32,
    /// With [`Consistency::Any`] or [`Consistency::Bounded`]: reads only from this node's replicas.
    pub node: Option<u64>,
    /// The maximum number of rows per piece. 0 means about a megabyte of rows.
    pub rows_max: u32,
}

impl ScanOptions {
    fn terms(&self, min_index: u64) -> ReadTerms {
        let ScanOptions { consistency, max_staleness_ms, node, .. } = *self;
        ReadTerms { consistency, max_staleness_ms, node, min_index }
    }
}

/// A batch of rows that a scan has read from one shard.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ScanPiece {
    /// The shard's Raft group.
    pub group: u64,
    /// The group's log index at which the rows were read.
    pub index: u64,
    /// Ids, in no particular order.
    pub ids: Vec<u64>,
    /// `ids.len() x dim` weights.
    pub values: Vec<f32>,
    /// One for each id after [`TableScan::with_usage`], and otherwise empty.
    pub usage: Vec<RowUsage>,
}

/// How a row has been used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RowUsage {
    /// How often the optimizer has run on it.
    pub updates: u32,
    /// How often its id has occurred, after any decay. 0 unless the table has `max_rows`.
    pub frequency: u32,
    /// The table's step at its last write. 0 unless the table has `steps_to_live` or `half_life_steps`.
    pub last_step: u64,
}

/// A scan in progress, from [`crate::Table::scan`].
///
/// A row that exists throughout the scan is returned exactly once, and any other row at most once. The scan
/// continues through failovers and splits, but not through a restore.
#[derive(Debug)]
pub struct TableScan {
    source: Bound,
    /// Fixed from the first piece on.
    table: u32,
    dim: usize,
    options: ScanOptions,
    /// Groups to read still; `None` before the first piece.
    groups: Option<VecDeque<u64>>,
    from_key: u64,
    index: u64,
    /// A piece was given away.
    has_begun: bool,
    want_usage: bool,
    skip_weights: bool,
}

impl TableScan {
    pub(crate) fn new(source: Bound, options: ScanOptions) -> Self {
        let (table, dim) = (source.number(), source.dim());
        TableScan {
            source,
            table,
            dim,
            options,
            groups: None,
            from_key: 0,
            index: 0,
            has_begun: false,
            want_usage: false,
            skip_weights: false,
        }
    }

    /// Makes the pieces have [`ScanPiece::usage`].
    #[must_use]
    pub fn with_usage(self) -> Self {
        TableScan { want_usage: true, ..self }
    }

    /// Leaves [`ScanPiece::values`] empty, which is much faster.
    #[must_use]
    pub fn without_weights(self) -> Self {
        TableScan { skip_weights: true, ..self }
    }

    /// Returns the next piece, or `None` at the end. After an error, call it again to resume from the same
    /// position.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UnknownGroup` or `UnknownTable` if a checkpoint was restored after the first
    /// piece. [`Error::Unavailable`] on a timeout.
    pub async fn next_piece(&mut self) -> Result<Option<ScanPiece>, Error> {
        loop {
            let deadline = self.source.inner.deadline();
            let group = match &self.groups {
                Some(groups) => groups.front().copied(),
                None => {
                    self.options.terms(0).check()?;
                    let routing = self.source.inner.routing.table(deadline).await?;
                    if let Err(error) = routing.check_table(self.table, self.source.name()) {
                        self.source.was_renumbered(self.table, &error).await.then_some(()).ok_or(error)?;
                        self.table = self.source.number();
                        continue;
                    }
                    let groups: VecDeque<u64> = routing.shards.iter().map(|shard| shard.group).collect();
                    self.groups.insert(groups).front().copied()
                }
            };
            let Some(group) = group else { return Ok(None) };
            if let Some(successors) = self.source.inner.routing.splits.successors(group) {
                // Continues at the same key, in the successor that has it.
                let next = successors.partition_point(|(_, keys)| *keys.start() <= self.from_key);
                let groups = self.groups.get_or_insert_default();
                groups.pop_front();
                successors[next.saturating_sub(1)..]
                    .iter()
                    .rev()
                    .for_each(|(group, _)| groups.push_front(*group));
                self.index = 0;
                continue;
            }
            let terms = self.options.terms(self.index);
            let call = ReplicaCall { operation: "read a table at", group, terms, deadline };
            let (table, from_key, rows_max) = (self.table, self.from_key, self.options.rows_max);
            let under = |asked: AskedTerms| {
                let AskedTerms { consistency, max_staleness_ms, min_index } = asked;
                Request::Scan(ScanRequest {
                    group,
                    table,
                    consistency,
                    max_staleness_ms,
                    min_index,
                    from_key,
                    rows_max,
                    want_usage: self.want_usage,
                    skip_weights: self.skip_weights,
                })
            };
            let asked = call.ask(&self.source.inner, under, |reply| self.take(group, reply)).await;
            let is_gone = asked.as_ref().is_err_and(Error::is_gone);
            if is_gone && self.source.inner.routing.splits.contains(group) {
                continue;
            }
            if let Err(error) = &asked
                && !self.has_begun
                && (is_gone || self.source.was_renumbered(table, error).await)
            {
                self.table = self.source.number();
                (self.groups, self.from_key, self.index) = (None, 0, 0);
                continue;
            }
            let (reply, piece) = asked?;
            match reply.next_key {
                Some(next_key) => (self.from_key, self.index) = (next_key, reply.index),
                None => {
                    if let Some(groups) = &mut self.groups {
                        groups.pop_front();
                    }
                    (self.from_key, self.index) = (0, 0);
                }
            }
            if !piece.ids.is_empty() {
                self.has_begun = true;
                self.source.inner.stats.pulled(piece.ids.len() as u64);
                return Ok(Some(piece));
            }
        }
    }

    fn take(&self, group: u64, reply: Reply) -> Result<(ScanReply, ScanPiece), String> {
        let Reply::Scan(reply) = reply else { return Err("the reply does not match the request".into()) };
        let count = reply.keys.len() / 8;
        // A server of cluster version 15 sends the weights in any case.
        let (rows, dim) = if self.skip_weights { (&[][..], 0) } else { (&reply.rows[..], self.dim) };
        if !reply.keys.len().is_multiple_of(8) || rows.len() != count * dim * 4 {
            return Err(format!("{} bytes of rows for {} of keys", reply.rows.len(), reply.keys.len()));
        }
        let mut crc32 = crc32fast::Hasher::new();
        crc32.update(&reply.keys);
        crc32.update(&reply.rows);
        crc32.update(&reply.usage);
        if crc32.finalize() != reply.crc32 {
            return Err("rows were corrupted in transit".into());
        }
        if reply.next_key.is_some_and(|next_key| next_key <= self.from_key) {
            return Err("the scan reply does not advance to a later key".into());
        }
        let (keys, _) = reply.keys.as_chunks::<8>();
        let ids = keys.iter().map(|key| id_of(self.table, u64::from_le_bytes(*key))).collect();
        let (floats, _) = rows.as_chunks::<4>();
        let values = floats.iter().map(|raw| f32::from_le_bytes(*raw)).collect();
        if self.want_usage && reply.usage.len() != count * USAGE_BYTES {
            return Err("the server does not report the usage of rows: upgrade it".into());
        }
        let usage_of = |raw: &[u8; USAGE_BYTES]| {
            let mut raw = raw.as_slice();
            RowUsage { updates: raw.get_u32_le(), frequency: raw.get_u32_le(), last_step: raw.get_u64_le() }
        };
        let usage = reply.usage.as_chunks().0.iter().map(usage_of).collect();
        let piece = ScanPiece { group, index: reply.index, ids, values, usage };
        Ok((reply, piece))
    }
}

/// Rows of a table that exist, over all shards: of each as of some moment of the call.
pub(crate) fn size<'a>(
    inner: &'a Inner,
    table: (u32, &'a str),
    options: ScanOptions,
) -> BoxFuture<'a, Result<u64, Error>> {
    Box::pin(async move {
        let terms = options.terms(0);
        terms.check()?;
        let deadline = inner.deadline();
        loop {
            match size_once(inner, table, terms, deadline).await {
                Err(error) if error.is_gone() && Instant::now() < deadline => {}
                size => return size,
            }
        }
    })
}

async fn size_once(
    inner: &Inner,
    (table, name): (u32, &str),
    terms: ReadTerms,
    deadline: Instant,
) -> Result<u64, Error> {
    let routing = inner.routing.table(deadline).await?;
    routing.check_table(table, name)?;
    let counted = routing.shards.iter().map(|shard| {
        let group = shard.group;
        let call = ReplicaCall { operation: "count a table at", group, terms, deadline };
        let under = move |asked: AskedTerms| {
            let AskedTerms { consistency, max_staleness_ms, min_index } = asked;
            Request::Size(SizeRequest { group, table, consistency, max_staleness_ms, min_index })
        };
        async move {
            call.ask(inner, under, |reply| match reply {
                Reply::Size(SizeReply { rows, .. }) => Ok(rows),
                _ => Err("the reply does not match the request".into()),
            })
            .await
        }
    });
    Ok(try_join_all(counted).await?.into_iter().sum())
}
