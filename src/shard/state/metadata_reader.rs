//! Reads the numbers of the shard metadata's bytes, and says where they are wrong. `metadata_codec` has the format.

use bytes::Buf;

/// Bytes that are not shard metadata of a version this build knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("shard metadata: {what} at byte {at}")]
pub struct ShardMetadataError {
    /// What is wrong.
    what: String,
    /// Where.
    at: usize,
}

pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
    pub(super) all: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn error(&self, what: impl Into<String>) -> ShardMetadataError {
        ShardMetadataError { what: what.into(), at: self.all - self.rest.len() }
    }

    pub(super) fn flag(&mut self) -> Result<bool, ShardMetadataError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(self.error(format!("{other} instead of 0 or 1"))),
        }
    }

    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], ShardMetadataError> {
        if self.rest.len() < count {
            return Err(self.error("cut short"));
        }
        let (taken, rest) = self.rest.split_at(count);
        self.rest = rest;
        Ok(taken)
    }

    pub(super) fn u8(&mut self) -> Result<u8, ShardMetadataError> {
        Ok(self.take(1)?.get_u8())
    }

    pub(super) fn u32(&mut self) -> Result<u32, ShardMetadataError> {
        Ok(self.take(4)?.get_u32_le())
    }

    pub(super) fn u64(&mut self) -> Result<u64, ShardMetadataError> {
        Ok(self.take(8)?.get_u64_le())
    }
}
