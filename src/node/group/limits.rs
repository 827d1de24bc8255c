//! How long the text of a request may be that gets into the meta group's log: every node keeps that, in memory too.
//!
//! Looked at where a request comes in, never where the log is applied: what an older build has let in is the same on every replica, and stays.
//!
//! Not here: what else names and definitions must be (`evershard_model`, `evershard_meta::jobs`).

use evershard_meta::capacity;
use evershard_proto::limits::TABLE_NAME_BYTES_MAX;
use evershard_proto::v1::{ErrorKind, MetaState};

use crate::error::RequestError;

/// Bytes of where a node is reached. The name of a host has up to 253.
pub const ADDRESS_BYTES_MAX: usize = 512;

/// Refuses what has more than `most` bytes, without repeating it.
///
/// # Errors
/// INVALID.
pub fn expect_short(what: &str, bytes: usize, most: usize) -> Result<(), RequestError> {
    if bytes <= most {
        return Ok(());
    }
    Err(RequestError::new(ErrorKind::Invalid, format!("{what} has at most {most} bytes, not {bytes}")))
}

/// Refuses to let a part of a job's state grow from `before` to `after` bytes, if checkpoints could not hold that.
///
/// # Errors
/// TOO_LARGE.
pub fn expect_job_room(state: &MetaState, before: usize, after: usize) -> Result<(), RequestError> {
    capacity::check_job_state(state, before, after)
        .map_err(|what| RequestError::new(ErrorKind::TooLarge, what))
}

/// Refuses what can be the name of no table and no job.
///
/// # Errors
/// INVALID.
pub fn expect_short_name(name: &str) -> Result<(), RequestError> {
    expect_short("a name", evershard_proto::namespace::split(name).1.len(), TABLE_NAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_long_is_refused_and_not_repeated() {
        assert!(expect_short_name(&"n".repeat(TABLE_NAME_BYTES_MAX)).is_ok());
        let refused = expect_short_name(&"n".repeat(100_000)).expect_err("too long");
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert_eq!(refused.to_string(), "a name has at most 128 bytes, not 100000");
    }
}
