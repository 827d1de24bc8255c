//! Summaries of rows. They may wait for the disk, so they take the room and the threads of the pulls that do.

use std::sync::Arc;

use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::summary::{checksum, keys_max};
use evershard_proto::v1::{Consistency, ErrorKind, Statistic, SummaryReply, SummaryRequest};
use evershard_shard::read::ReadError;

use super::RequestError;
use super::consistency::ReadTerms;
use super::parameter::ParameterHandler;
use super::pull_reply::read_error;

pub(super) async fn summarize(
    handler: &ParameterHandler,
    request: SummaryRequest,
) -> Result<SummaryReply, RequestError> {
    let SummaryRequest { group, table, keys, statistic, by_row } = request;
    let refuse = |kind, what: String| RequestError::new(kind, what).in_group(group);
    let failed = |error: ReadError| read_error(group, &error);
    let statistic = Statistic::try_from(statistic)
        .map_err(|_| refuse(ErrorKind::Invalid, format!("this build has no statistic {statistic}")))?;
    let replica = handler.replicas.shard(group)?;
    let terms = ReadTerms::new(group, Consistency::Leader.into(), 0, 0)?;
    handler.consistency.before_read(&handler.tenant, &replica, &[table], &terms).await?;
    let limit = keys_max(replica.reader.check(table, &[]).map_err(failed)?.dim() as usize);
    if keys.len() > 8 * limit {
        return Err(refuse(
            ErrorKind::TooLarge,
            format!("a summary of this table takes at most {limit} keys"),
        ));
    }
    let room = handler.budget.admit_cold(PULL_REPLY_BYTES_MAX, group)?;
    let index = replica.reader.applied();
    let reading = Arc::clone(&replica);
    let read = move || {
        let values = reading.reader.summarize(table, &keys, statistic, by_row)?;
        let values: Vec<u8> = values.into_iter().flat_map(f64::to_le_bytes).collect();
        Ok(SummaryReply { crc32: checksum(&keys, &values), values: values.into() })
    };
    let reply = handler.cold_pool.run_in(room, read).await.map_err(|error| error.in_group(group))?;
    let reply = reply.map_err(failed)?;
    handler.consistency.after_read(&replica, &terms, index)?;
    Ok(reply)
}
