//! What an operation can fail with.
//!
//! Invariant: a push that returns [`Error::Refused`] or [`Error::Unavailable`] was not applied. A push that was applied
//! in part, or whose outcome is unknown, returns [`Error::PartialPush`].

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::v1::{ErrorDetail, ErrorKind};
use evershard_security::DENIED;
use tonic::Code;

/// The reason why the server or this client rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The machine-readable cause.
    pub kind: ErrorKind,
    /// A human-readable description that names the table, shard, node or id.
    pub message: String,
}

/// The outcome of a push that was not fully acknowledged. The lists hold the caller's ids, with repeats
/// merged.
#[derive(Debug, Clone)]
pub struct PartialPush {
    /// The ids that were applied.
    pub applied: Vec<u64>,
    /// The ids that were rejected and not applied. `cause` has the first reason.
    pub refused: Vec<u64>,
    /// The ids that were not acknowledged in time, and may or may not have been applied.
    /// [`PartialPush::retry`] resolves them, unless their session has ended.
    pub unknown: Vec<u64>,
    /// The subset of `unknown` that was never sent. These ids are applied only if you call
    /// [`PartialPush::retry`].
    pub unsent: Vec<u64>,
    /// The message of the first refusal or, if there was none, the reason for the missing acknowledgement.
    pub cause: String,
    /// The kind of the first refusal.
    pub kind: Option<ErrorKind>,
    /// The push itself. Only `push` knows its type.
    pub(crate) retry: Option<Arc<dyn Any + Send + Sync>>,
}

/// An error from a client operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The server or this client rejected the request. A push that fails with this error was not applied.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No node could serve the request before the deadline.
    #[error(
        "{operation}: no answer within {elapsed:.1?}; tried {}; last: {last}",
        tried.join(", ")
    )]
    Unavailable {
        /// The operation that timed out.
        operation: String,
        /// The addresses that were tried.
        tried: Vec<String>,
        /// The error of the last attempt.
        last: String,
        /// How long the client waited.
        elapsed: Duration,
    },
    /// A push was applied only in part, or its outcome is unknown.
    #[error(
        "push not acknowledged as a whole: {} ids applied, {} refused, {} with unknown outcome; {}",
        .0.applied.len(), .0.refused.len(), .0.unknown.len(), .0.cause
    )]
    PartialPush(Box<PartialPush>),
    /// The call named a session that has ended. A push that was unacknowledged when its session ended returns
    /// [`Error::PartialPush`] instead.
    #[error("{0}")]
    SessionExpired(String),
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

impl Error {
    pub(crate) fn refused(kind: ErrorKind, message: impl Into<String>) -> Self {
        Error::Refused(Refusal { kind, message: message.into() })
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::refused(ErrorKind::Invalid, message)
    }

    /// The machine-readable cause of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Refused(refusal) => refusal.kind,
            Error::Unavailable { .. } | Error::Closed => ErrorKind::Unavailable,
            Error::PartialPush(partial) => partial.kind.unwrap_or(ErrorKind::Unavailable),
            Error::SessionExpired(_) => ErrorKind::SessionExpired,
        }
    }

    /// The same of a push that a tick waits for, with these ids. That nothing of it was taken in time must not read as the tick's own
    /// [`Error::Unavailable`]: whoever just makes that again ends the step without the push.
    pub(crate) fn of_begun_push(self, mut ids: Vec<u64>) -> Self {
        if !matches!(self, Error::Unavailable { .. }) {
            return self;
        }
        ids.sort_unstable();
        ids.dedup();
        Error::PartialPush(Box::new(PartialPush {
            applied: Vec::new(),
            refused: ids,
            unknown: Vec::new(),
            unsent: Vec::new(),
            cause: format!("the step has not ended: push this again before you tick ({self})"),
            kind: None,
            retry: None,
        }))
    }

    /// A group that is no more: whoever asked for keys asks again, of whoever has them now.
    pub(crate) fn gone(group: u64) -> Self {
        let what = format!(
            "group {group} no longer exists: its shard was split or a checkpoint was restored meanwhile"
        );
        Self::refused(ErrorKind::UnknownGroup, what)
    }

    /// Whether it is [`Error::gone`].
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Error::Refused(refusal) if refusal.kind == ErrorKind::UnknownGroup)
    }

    /// Whether a certificate or token was rejected, or the token's role does not allow the call. Such errors
    /// have the kind `Invalid`.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Error::Refused(refusal) if refusal.message.starts_with(DENIED))
    }

    /// Whether the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Error::Unavailable { .. })
    }
}

/// What a gRPC status says; most that are not the server's own are passing failures.
pub(crate) fn detail_of(status: &tonic::Status) -> ErrorDetail {
    match evershard_proto::failure::detail_of(status) {
        Some(detail) => detail,
        _ if status.code() == Code::PermissionDenied => ErrorDetail {
            kind: ErrorKind::Invalid as i32,
            message: status.message().into(),
            ..Default::default()
        },
        // gRPC's own refusal of a message above the size limit.
        _ if status.code() == Code::OutOfRange => ErrorDetail {
            kind: ErrorKind::TooLarge as i32,
            message: format!(
                "a message exceeds the size limit; send less in one call ({})",
                status.message()
            ),
            ..Default::default()
        },
        // Retried: one node may have a bad certificate, or not know a new token yet.
        _ if status.code() == Code::Unauthenticated => ErrorDetail {
            kind: ErrorKind::Unavailable as i32,
            message: status.message().into(),
            ..Default::default()
        },
        _ => ErrorDetail {
            kind: ErrorKind::Unavailable as i32,
            message: format!("{}: {}", status.code(), status.message()),
            ..Default::default()
        },
    }
}
