//! Why a history ends early.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::checks::Promise;
use crate::error::ChaosError;

/// A violated guarantee.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) promise: Promise,
    /// The table or operation concerned. Findings with the same promise and subject count as the same.
    pub(super) subject: String,
    pub(super) message: String,
}

impl Finding {
    pub(super) fn is_like(&self, other: &Finding) -> bool {
        (self.promise, &self.subject) == (other.promise, &other.subject)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.promise, self.subject, self.message)
    }
}

#[derive(Debug)]
pub(super) enum Stop {
    Found(Finding),
    /// The tool itself failed, which says nothing about the cluster.
    Tool(ChaosError),
    /// Too much was lost for an unsafe recovery, and the cluster said so. Or a copy started while its original was frozen.
    Unrecoverable,
}

pub(super) type Outcome<T = ()> = Result<T, Stop>;

impl Stop {
    /// A result that the model does not allow.
    pub(super) fn wrong(table: &str, message: impl Display) -> Self {
        Stop::broken(Promise::Reads, table, message)
    }

    pub(super) fn broken(promise: Promise, subject: &str, message: impl Display) -> Self {
        Stop::Found(Finding { promise, subject: subject.to_owned(), message: message.to_string() })
    }

    /// An operation failed that had to succeed. The executor names the subject.
    pub(super) fn failed(message: impl Display) -> Self {
        Stop::broken(Promise::Liveness, "", message)
    }
}

impl From<ChaosError> for Stop {
    fn from(error: ChaosError) -> Self {
        Stop::Tool(error)
    }
}

impl From<evershard::Error> for Stop {
    fn from(error: evershard::Error) -> Self {
        Stop::failed(format_args!("{:?}: {error}", error.kind()))
    }
}
