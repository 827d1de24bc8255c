//! What a client did to a register, as the client saw it.

use std::fmt;
use std::time::Duration;

/// What was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Assign,
    /// Answered by a leader that trusts its lease.
    ReadByLease,
    /// Answered by a leader that a quorum has confirmed since.
    ReadByQuorum,
    /// The client had a copy, and a leader that trusts its lease sent what was newer, if anything.
    ReadByVersion,
}

/// One call. Times are of one clock, from the beginning of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) client: u64,
    pub(crate) action: Action,
    /// What was assigned or read.
    pub(crate) value: u64,
    pub(crate) called: Duration,
    /// None for an assignment of which nobody can tell what became: it may take effect at any time after its call, or never.
    pub(crate) answered: Option<Duration>,
}

impl Operation {
    pub(crate) fn is_assignment(&self) -> bool {
        self.action == Action::Assign
    }

    pub(super) fn reads(&self, value: u64) -> bool {
        !self.is_assignment() && self.value == value
    }

    /// When it had taken effect at the latest, if it ever did.
    pub(super) fn until(&self) -> Duration {
        self.answered.unwrap_or(Duration::MAX)
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, value, .. } = self;
        match self.action {
            Action::Assign => write!(f, "client {client} assigns {value}")?,
            Action::ReadByLease => write!(f, "client {client} reads {value} (leader)")?,
            Action::ReadByQuorum => write!(f, "client {client} reads {value} (linearizable)")?,
            Action::ReadByVersion => write!(f, "client {client} reads {value} (if newer)")?,
        }
        let called = self.called.as_secs_f64();
        match self.answered {
            Some(answered) => write!(f, " from {called:.4} to {:.4} s", answered.as_secs_f64()),
            None => write!(f, " from {called:.4} s on, with an unknown outcome"),
        }
    }
}
