//! Reads the rows of a pull that are in memory, and makes the reply.

use bytes::{Bytes, BytesMut};
use evershard_proto::precision::Precision;
use evershard_proto::v1::{ErrorKind, PullReply, PullRequest};

use super::RequestError;
use crate::node::replica::ShardReplica;
use crate::shard::read::{ColdPull, Marks, PullInfo, ReadError};

/// A pull whose rows in memory were read.
pub(super) struct ResidentRead {
    info: PullInfo,
    pub(super) rows: BytesMut,
    pub(super) marks: Option<Marks>,
    /// Of the request: only rows that are marked are answered.
    is_partial: bool,
    accepts_half: bool,
    pub(super) cold: Option<ColdPull>,
}

impl ResidentRead {
    pub(super) fn reply(self) -> PullReply {
        let (precision, dim) = (self.info.precision, self.info.dim as usize);
        let stored = match &self.marks {
            Some(marks) if self.is_partial => marks.marked(&self.rows, precision.words(dim) * 4),
            _ => self.rows,
        };
        let (rows, encoding) = if precision.is_half() && !self.accepts_half {
            (precision.widen_rows(&stored, dim).into(), Precision::F32)
        } else {
            (stored.freeze(), precision)
        };
        let marks = self.marks.map(|marks| marks.into_bytes().freeze()).unwrap_or_default();
        let (exists, changed) = if self.is_partial { (Bytes::new(), marks) } else { (marks, Bytes::new()) };
        let rows_crc32 = crc32fast::hash(&rows);
        PullReply {
            index: self.info.index,
            rows,
            exists,
            rows_crc32,
            changed,
            encoding: encoding.dtype().into(),
        }
    }
}

pub(super) fn read_resident(
    replica: &ShardReplica,
    request: &PullRequest,
) -> Result<ResidentRead, RequestError> {
    let is_partial = request.newer_than > 0 || request.changed_since > 0;
    if is_partial && request.want_exists {
        let what = "a pull asks which rows exist or which are newer, not both";
        return Err(RequestError::new(ErrorKind::Invalid, what).in_group(request.group));
    }
    let mut rows = BytesMut::new();
    let mut marks = if request.changed_since > 0 {
        Some(Marks::changed_since(request.changed_since))
    } else if is_partial {
        Some(Marks::newer_than(request.newer_than))
    } else {
        request.want_exists.then(Marks::exists)
    };
    let read = replica.reader.pull_resident(request.table, &request.keys, marks.as_mut(), &mut rows);
    let (info, cold) = read.map_err(|e| read_error(request.group, &e))?;
    Ok(ResidentRead { info, rows, marks, is_partial, accepts_half: request.accepts_half, cold })
}

pub(super) fn read_error(group: u64, error: &ReadError) -> RequestError {
    let error = RequestError::from(error.detail()).in_group(group);
    if error.kind() == ErrorKind::Unavailable { error.retry_soon() } else { error }
}
