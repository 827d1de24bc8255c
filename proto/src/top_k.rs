//! What clients, the gateway and shards share of a top-k search: validation, the order of matches, and the shard call.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tonic::{Status, Streaming};

use crate::limits::{TOP_K_ITEMS_MAX, TOP_K_MAX, TOP_K_QUERIES_MAX};
use crate::v1::{ErrorKind, Metric, SearchShardEvent, TopKQuery, TopKReply};

/// How often a shard reports that it is still scanning.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(10);

impl TopKQuery {
    /// Returns the number of queries.
    ///
    /// # Errors
    /// The kind and the text of a refusal.
    pub fn check(&self, dim: usize) -> Result<usize, (ErrorKind, String)> {
        let TopKQuery { vectors, k, metric, exclude } = self;
        let count = vectors.len() / dim.max(1);
        let excluded: usize = exclude.iter().map(|list| list.ids.len()).sum();
        let (kind, problem) = if count * dim != vectors.len() {
            (ErrorKind::WrongDim, format!("{} values are not whole vectors of dim {dim}", vectors.len()))
        } else if !(1..=TOP_K_MAX).contains(k) {
            (ErrorKind::Invalid, format!("k must be from 1 to {TOP_K_MAX}, not {k}"))
        } else if Metric::try_from(*metric).is_err() {
            (ErrorKind::Invalid, format!("this build has no metric {metric}"))
        } else if exclude.len() > 1 && exclude.len() != count {
            (
                ErrorKind::LengthMismatch,
                format!("{} lists of ids to exclude for {count} queries", exclude.len()),
            )
        } else if count > TOP_K_QUERIES_MAX
            || vectors.len().max(count * *k as usize).max(excluded) > TOP_K_ITEMS_MAX
        {
            let limits = format!(
                "{TOP_K_QUERIES_MAX} queries, and {TOP_K_ITEMS_MAX} each of query values, matches and excluded ids"
            );
            (ErrorKind::TooLarge, format!("a request can have at most {limits}"))
        } else if let Some(value) = vectors.iter().find(|value| !value.is_finite()) {
            (ErrorKind::NonFinite, format!("a query contains {value}"))
        } else {
            return Ok(count);
        };
        Err((kind, format!("top-k: {problem}")))
    }

    /// Adds a shard's matches to the best so far.
    pub fn merge(&self, best: &mut TopKReply, shard: TopKReply) {
        best.matches.resize_with(shard.matches.len(), Default::default);
        for (best, more) in best.matches.iter_mut().zip(shard.matches) {
            let ids = best.ids.drain(..).chain(more.ids);
            let mut all: Vec<_> = ids.zip(best.scores.drain(..).chain(more.scores)).collect();
            all.sort_by(|a, b| self.metric().order(*a, *b));
            (best.ids, best.scores) = all.into_iter().take(self.k as usize).unzip();
        }
    }
}

impl Metric {
    /// Orders ids with their scores, best first.
    #[must_use]
    pub fn order(self, a: (u64, f64), b: (u64, f64)) -> Ordering {
        let by_score = if self == Metric::L2 { a.1.total_cmp(&b.1) } else { b.1.total_cmp(&a.1) };
        by_score.then(a.0.cmp(&b.0))
    }
}

/// Encodes a message with its checksum.
pub fn seal(message: &impl Message) -> Bytes {
    let mut bytes = message.encode_to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes.into()
}

/// `None` if the bytes are corrupt.
#[must_use]
pub fn unseal<T: Message + Default>(bytes: &[u8]) -> Option<T> {
    let (message, crc32) = bytes.split_last_chunk()?;
    (crc32fast::hash(message).to_le_bytes() == *crc32).then(|| T::decode(message).ok())?
}

/// Waits for a shard's result for as long as its heartbeats arrive.
///
/// # Errors
/// The shard's status, or UNAVAILABLE if it fell silent or its result is corrupt.
pub async fn result_of(mut events: Streaming<SearchShardEvent>) -> Result<TopKReply, Status> {
    let silent = || Status::unavailable("the node stopped answering during a search");
    loop {
        let event = tokio::time::timeout(SILENCE_MAX, events.message()).await.map_err(|_| silent())?;
        let result = event?.ok_or_else(silent)?.result;
        if !result.is_empty() {
            return unseal(&result)
                .ok_or_else(|| Status::unavailable("a search result was corrupted in transit"));
        }
    }
}
