//! What a user may set.

use std::time::Duration;

use evershard_proto::limits::PUSHES_IN_FLIGHT_MAX;
use evershard_proto::namespace::Scope;

use crate::Error;

/// What is waited for at most: a moment much later than that cannot be told by every clock, and adding to one would panic.
const TIME_MAX: Duration = Duration::from_hours(100 * 365 * 24);

/// Settings of a [`crate::Client`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientOptions {
    /// The time limit for an operation, including its retries during a failover. For a large pull or push, it
    /// counts from the last progress. Defaults to 30 seconds.
    pub deadline: Duration,
    /// How long a node may take to accept a connection. Defaults to 1 second.
    pub connect_timeout: Duration,
    /// How long to wait for a reply before resending a request, counted from the node's last reply to an earlier
    /// one. A resent push keeps its sequence number, so it is applied only once. Defaults to 3 seconds.
    pub attempt_timeout: Duration,
    /// The maximum number of unacknowledged push messages per shard, from 1 to 64. Defaults to 32.
    pub pushes_in_flight: usize,
    /// The maximum size of the unacknowledged push messages across all shards. Messages past their deadline
    /// do not count. Defaults to 64 MiB.
    pub push_bytes_in_flight: usize,
    /// The memory limit for the rounding errors of int8 gradients, which are added to each id's next
    /// gradient. At the limit, the least recently pushed ids lose theirs. Defaults to 256 MiB.
    pub residual_bytes: usize,
    /// Limits the rows that a pull has requested but not yet received, in units of 512 KiB, or 1 MiB for a
    /// pull of several tables. Defaults to 32.
    pub pulls_in_flight: usize,
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            deadline: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(1),
            attempt_timeout: Duration::from_secs(3),
            pushes_in_flight: 32,
            push_bytes_in_flight: 64 << 20,
            residual_bytes: 256 << 20,
            pulls_in_flight: 32,
        }
    }
}

impl ClientOptions {
    /// Checks every field.
    ///
    /// # Errors
    /// [`Error::Refused`] naming the field.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let checks = [
            (!self.deadline.is_zero(), "deadline must not be zero"),
            (!self.connect_timeout.is_zero(), "connect_timeout must not be zero"),
            (!self.attempt_timeout.is_zero(), "attempt_timeout must not be zero"),
            (self.deadline <= TIME_MAX, "deadline must be at most 100 years"),
            (self.connect_timeout <= TIME_MAX, "connect_timeout must be at most 100 years"),
            (self.attempt_timeout <= TIME_MAX, "attempt_timeout must be at most 100 years"),
            (
                (1..=PUSHES_IN_FLIGHT_MAX).contains(&self.pushes_in_flight),
                "pushes_in_flight must be from 1 to 64",
            ),
            (
                (4 << 20..=u32::MAX as usize).contains(&self.push_bytes_in_flight),
                "push_bytes_in_flight must be from 4 MiB to 4 GiB",
            ),
            (self.pulls_in_flight > 0, "pulls_in_flight must not be zero"),
        ];
        match checks.iter().find(|(ok, _)| !ok) {
            Some((_, problem)) => Err(Error::invalid(*problem)),
            None => Ok(()),
        }
    }
}

pub(crate) fn check_namespace(name: &str) -> Result<(), Error> {
    name.parse::<Scope>()
        .map(drop)
        .map_err(|error| Error::invalid(format!("invalid namespace {name:?}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released programs can name every field, so a new field would stop them from compiling.
    #[test]
    fn options_keep_their_released_fields() {
        let client = ClientOptions {
            deadline: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(1),
            attempt_timeout: Duration::from_secs(3),
            pushes_in_flight: 32,
            push_bytes_in_flight: 64 << 20,
            residual_bytes: 256 << 20,
            pulls_in_flight: 32,
        };
        assert_eq!(client, ClientOptions::default());
        let restore = crate::RestoreOptions { tables: Vec::new(), shards: 0, replicas: 0 };
        assert_eq!(restore, crate::RestoreOptions::default());
    }

    #[test]
    fn a_time_that_no_clock_reaches_is_refused() {
        let usual = ClientOptions::default();
        assert!(usual.validate().is_ok());
        assert!(ClientOptions { deadline: TIME_MAX, ..usual.clone() }.validate().is_ok());
        for endless in [Duration::from_secs(1 << 63), Duration::MAX] {
            assert!(ClientOptions { deadline: endless, ..usual.clone() }.validate().is_err());
            assert!(ClientOptions { connect_timeout: endless, ..usual.clone() }.validate().is_err());
            assert!(ClientOptions { attempt_timeout: endless, ..usual.clone() }.validate().is_err());
        }
    }
}
