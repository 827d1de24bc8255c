//! How the server, the client and `evershardctl` read a failed call.

use crate::v1::{ErrorDetail, ErrorKind};

/// The detail that a node attached. An error of the transport has none.
pub fn detail_of(status: &tonic::Status) -> Option<ErrorDetail> {
    if status.details().is_empty() { None } else { prost::Message::decode(status.details()).ok() }
}

impl ErrorKind {
    /// Whether the same call may succeed later, or at another replica.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::NotLeader | Self::Unavailable | Self::UnknownGroup | Self::Exhausted)
    }
}
