//! How the server, the client and `evershardctl` read a failed call.

use crate::v1::{ErrorDetail, ErrorKind};

/// The detail that a node attached. An error of the transport has none.
pub fn detail_of(status: &tonic::Status) -> Option<ErrorDetail> {
    if status.details().is_empty() { None } else { prost::Message::decode(status.details()).ok() }
}

/// What a client does about an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Retry at the group's leader, or at another replica.
    Reroute,
    /// Retry at the same node after a pause.
    BackOff,
    /// Retry with fresh routing.
    Refresh,
    /// Send the session's unacknowledged messages again, in order.
    Resend,
    /// The message may have been damaged on its way. Calls to a shard send it again.
    ResendDamaged,
    /// The message's number is used up, and the kind says what is known of its outcome.
    Settle,
    /// Give up the session. The outcome of its unacknowledged messages is unknown.
    EndSession,
    /// The worker has lost its rank, and the caller must join again.
    Rejoin,
    /// Report that the request can never succeed.
    Refuse,
    /// Report a fault of the server or of the setup.
    Fail,
}

impl Action {
    /// Whether the client repeats the call until its deadline.
    #[must_use]
    pub fn retries(self) -> bool {
        matches!(self, Self::Reroute | Self::BackOff | Self::Refresh | Self::Resend)
    }
}

impl ErrorKind {
    /// What a client should do after an error of this kind. The match has no wildcard, so every new kind must
    /// be given an action.
    #[must_use]
    pub fn action(self) -> Action {
        match self {
            Self::NotLeader | Self::Unavailable | Self::UnknownGroup => Action::Reroute,
            Self::Exhausted => Action::BackOff,
            Self::WrongRange | Self::OtherRecovery | Self::TooStale | Self::NotInitialized => Action::Refresh,
            Self::OutOfOrder => Action::Resend,
            Self::Corrupt => Action::ResendDamaged,
            Self::Withdrawn | Self::Forgotten => Action::Settle,
            Self::SessionExpired => Action::EndSession,
            Self::Fenced | Self::JobAborted | Self::UnknownJob => Action::Rejoin,
            Self::Invalid
            | Self::UnknownTable
            | Self::WrongDim
            | Self::LengthMismatch
            | Self::NonFinite
            | Self::NoOptimizer
            | Self::TooLarge
            | Self::Conflict
            | Self::OutOfRange => Action::Refuse,
            Self::Internal | Self::WrongCluster | Self::Unspecified => Action::Fail,
        }
    }

    /// Whether the very same call may succeed later, or at another replica.
    pub fn is_transient(self) -> bool {
        matches!(self.action(), Action::Reroute | Action::BackOff)
    }
}
