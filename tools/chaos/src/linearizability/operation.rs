//! A call on one row, as its client saw it.

use std::fmt;
use std::time::Duration;

/// The value of a row whose table does not exist.
pub(crate) const MISSING: u64 = u64::MAX;

/// A value may be set more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    Read(u64),
    /// Leaves an existing table as it is.
    Create,
    /// A restore, a drop or a step.
    Replace(u64),
    /// Needs the table, and never writes [`MISSING`]. The search relies on this variant being last.
    Write(u64),
}

impl Effect {
    /// The row's next value. `None` if this cannot happen while the row has `value`.
    pub(super) fn on(self, value: u64) -> Option<u64> {
        match self {
            Effect::Read(read) => (read == value).then_some(value),
            Effect::Create => Some(if value == MISSING { 0 } else { value }),
            Effect::Replace(new) => Some(new),
            Effect::Write(new) => (value != MISSING).then_some(new),
        }
    }

    /// The value that it reads or can set.
    pub(crate) fn value(self) -> u64 {
        match self {
            Effect::Create => 0,
            Effect::Read(value) | Effect::Replace(value) | Effect::Write(value) => value,
        }
    }

    pub(crate) fn is_read(self) -> bool {
        matches!(self, Effect::Read(_))
    }
}

/// Times are from the beginning of the history, on one clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Operation {
    /// `client` and `how` only appear in messages.
    pub(crate) client: Option<u64>,
    pub(crate) how: &'static str,
    pub(crate) effect: Effect,
    pub(crate) called: Duration,
    /// `None` if the outcome is unknown. The call may then take effect once at any later time, or never.
    pub(crate) answered: Option<Duration>,
}

impl Operation {
    /// The latest time at which it can take effect.
    pub(super) fn until(&self) -> Duration {
        self.answered.unwrap_or(Duration::MAX)
    }
}

/// A value in a message.
pub(super) fn shown(value: u64) -> String {
    if value == MISSING { "no table".to_owned() } else { value.to_string() }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.client {
            Some(client) => write!(f, "client {client} ")?,
            None => write!(f, "a client ")?,
        }
        match self.effect {
            Effect::Read(value) => write!(f, "reads {}", shown(value))?,
            Effect::Create => write!(f, "creates the table")?,
            Effect::Replace(MISSING) => write!(f, "drops the table")?,
            Effect::Replace(value) => write!(f, "replaces the row with {value}")?,
            Effect::Write(value) => write!(f, "assigns {value}")?,
        }
        if !self.how.is_empty() {
            write!(f, " ({})", self.how)?;
        }
        let called = self.called.as_secs_f64();
        match self.answered {
            Some(answered) => write!(f, " from {called:.4} to {:.4} s", answered.as_secs_f64()),
            None => write!(f, " from {called:.4} s on, with an unknown outcome"),
        }
    }
}
