//! Tables as a whole: scans in pieces, and sizes.
//!
//! Not here: what a piece is (`evershard_shard::read`), consistency (`consistency`).

use std::sync::Arc;

use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::v1::{ErrorKind, ScanReply, ScanRequest, SizeReply, SizeRequest};
use evershard_shard::read::Parts;

use super::consistency::ReadTerms;
use super::parameter::ParameterHandler;
use super::pull_reply::read_error;
use super::{ReadPoolError, RequestError};

/// Reads a piece of a table. It may have to wait for the disk: it takes the room and the threads of those that do.
pub(super) async fn scan(
    handler: &ParameterHandler,
    request: ScanRequest,
) -> Result<ScanReply, RequestError> {
    let ScanRequest {
        group,
        table,
        consistency,
        max_staleness_ms,
        min_index,
        from_key,
        rows_max,
        want_usage,
        skip_weights,
    } = request;
    let replica = handler.replicas.shard(group)?;
    let terms = ReadTerms::new(group, consistency, max_staleness_ms, min_index)?;
    handler.consistency.before_read(&handler.tenant, &replica, &[table], &terms).await?;
    let room = handler.budget.admit_cold(PULL_REPLY_BYTES_MAX, group)?;
    let scanning = Arc::clone(&replica);
    let step = want_usage.then(|| replica.machine.table_step(table));
    let parts = if skip_weights { Parts::Notes } else { Parts::All };
    let scan = move || scanning.reader.scan_with_usage(table, from_key, rows_max, step, parts);
    let piece = handler.cold_pool.run_in(room, scan).await;
    let piece = piece.map_err(|e| ReadPoolError::in_group(e, group))?.map_err(|e| read_error(group, &e))?;
    handler.consistency.after_read(&replica, &terms, piece.index)?;
    let mut crc32 = crc32fast::Hasher::new();
    crc32.update(&piece.keys);
    crc32.update(&piece.rows);
    crc32.update(&piece.usage);
    Ok(ScanReply {
        index: piece.index,
        keys: piece.keys.freeze(),
        rows: piece.rows.freeze(),
        usage: piece.usage.freeze(),
        next_key: piece.next_key,
        crc32: crc32.finalize(),
    })
}

/// Counts a table's rows.
pub(super) async fn size(
    handler: &ParameterHandler,
    request: SizeRequest,
) -> Result<SizeReply, RequestError> {
    let SizeRequest { group, table, consistency, max_staleness_ms, min_index } = request;
    let replica = handler.replicas.shard(group)?;
    let terms = ReadTerms::new(group, consistency, max_staleness_ms, min_index)?;
    handler.consistency.before_read(&handler.tenant, &replica, &[table], &terms).await?;
    let Some((rows, index)) = replica.reader.size(table).map_err(|e| read_error(group, &e))? else {
        let what = format!(
            "group {group}: this replica started recently and is still counting the rows of table \
             {table}: retry"
        );
        return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
    };
    handler.consistency.after_read(&replica, &terms, index)?;
    Ok(SizeReply { index, rows })
}
