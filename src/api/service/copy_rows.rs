//! Copies a piece of one table into another: the source's leader converts the records, and proposes them to the target's shards.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_meta::state::serving;
use evershard_model::{RowUse, TableSchema, UnfitWeight};
use evershard_node::group::Proposer;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::namespace::split;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::age_entry::Change;
use evershard_proto::v1::{Consistency, CopyRowsReply, CopyRowsRequest, ErrorKind, InheritAge};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::consistency::ReadTerms;
use super::parameter::ParameterHandler;
use super::pull_reply::read_error;
use super::{ReadPoolError, RequestError};

const APPLIED_WITHIN: Duration = Duration::from_secs(20);
const IN_FLIGHT: usize = 16;

pub(super) async fn copy_rows(
    handler: &ParameterHandler,
    proposer: &Proposer,
    request: CopyRowsRequest,
) -> Result<CopyRowsReply, RequestError> {
    let group = request.group;
    let replica = handler.replicas.shard(group)?;
    let terms = ReadTerms::new(group, Consistency::Leader.into(), 0, 0)?;
    handler
        .consistency
        .before_read(&handler.tenant, &replica, &[request.source, request.target], &terms)
        .await?;
    let schema = |table| replica.reader.check(table, &[]).map_err(|error| read_error(group, &error));
    let source = schema(request.source)?;
    let target = schema(request.target)?;
    check(&source, &target, &request)?;
    let state = (handler.writes.known)();
    handler.writes.check_copy(&state, group, &target)?;
    let deadline = Instant::now() + APPLIED_WITHIN;
    let range = replica.machine.rows().scope().range;
    if request.first_key <= range.start {
        let tables = InheritAge { source: request.source, target: request.target, step: request.step };
        proposer.propose_to_shard(group, &ShardCommand::Age(Change::Inherit(tables)), deadline).await?;
    }
    let now = RowUse::at(replica.machine.clock_ms(), 0, request.step);
    let last_key = request.last_key;
    let reader = replica.reader.clone();
    let shards = Arc::clone(&state);
    let convert = move || {
        let piece =
            reader.copy((&source, &target), &request, now).map_err(|error| read_error(group, &error))?;
        if let Some((id, UnfitWeight(weight))) = piece.unfit {
            let what =
                format!("table {:?} cannot store the weight {weight} of id {id}", split(target.name()).1);
            return Err(RequestError::new(ErrorKind::NonFinite, what));
        }
        let mut entries = Vec::new();
        for shard in serving(&shards) {
            let bodies = piece.bodies(shard.range_start, shard.range_end);
            entries.extend(bodies.into_iter().map(|body| (shard.group, ShardCommand::Copy(body))));
        }
        Ok((piece.index, piece.next_key, entries))
    };
    let room = handler.budget.admit_cold(PULL_REPLY_BYTES_MAX, group)?;
    let converted = handler.cold_pool.run_in(room, convert).await;
    let (index, next_key, entries) = converted.map_err(|error| ReadPoolError::in_group(error, group))??;
    handler.consistency.after_read(&replica, &terms, index)?;
    let propose = |(group, entry): (u64, ShardCommand)| async move {
        proposer.propose_to_shard(group, &entry, deadline).await.map_err(passing)
    };
    stream::iter(entries).map(propose).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
    let next_shard = range.end.checked_add(1).filter(|key| *key <= last_key);
    Ok(CopyRowsReply { next_key: next_key.or(next_shard) })
}

/// The client would take the leader or the end of another group for that of the source's.
fn passing(error: RequestError) -> RequestError {
    let is_of_group = matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::UnknownGroup);
    if is_of_group {
        RequestError::new(ErrorKind::Unavailable, error.to_string()).retry_soon()
    } else {
        error
    }
}

fn check(source: &TableSchema, target: &TableSchema, request: &CopyRowsRequest) -> Result<(), RequestError> {
    let refused = |kind, why: &str| {
        let what =
            format!("cannot copy table {:?} to {:?}: {why}", split(source.name()).1, split(target.name()).1);
        Err(RequestError::new(kind, what))
    };
    if source.definition().tensor != target.definition().tensor || source.is_loading() || target.is_loading()
    {
        return refused(
            ErrorKind::Invalid,
            "their shapes as tensors differ, or one of them is being restored",
        );
    }
    if request.first_key > request.last_key {
        return refused(ErrorKind::Invalid, "the range of keys is empty");
    }
    let Some(new) = &request.weights else {
        return if source.dim() == target.dim() {
            Ok(())
        } else {
            refused(ErrorKind::WrongDim, "their widths differ")
        };
    };
    if source.tensor().is_some()
        || new.keys.len() % 8 != 0
        || new.rows.len() != new.keys.len() / 2 * target.dim() as usize
    {
        return refused(
            ErrorKind::LengthMismatch,
            "the new weights do not have one row of the target for each id",
        );
    }
    if new.checksum() != new.crc32 {
        return refused(ErrorKind::Corrupt, "the new weights were corrupted in transit");
    }
    Ok(())
}
