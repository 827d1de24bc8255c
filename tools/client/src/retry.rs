//! The retry policy of unary calls, shared with `evershardctl`; not a stable interface.
//!
//! Nodes are asked in turn, and a leader that one of them names is asked next. Every attempt carries a number, by which the
//! servers refuse an abandoned attempt that arrives after its retry.

use std::time::{Duration, Instant};

use evershard_proto::v1::{ErrorDetail, ErrorKind};

use crate::backoff::Backoff;
use crate::nonce::nonce;

/// Nodes that name each other as the leader are not followed for ever.
const HINTS_PER_ROUND: usize = 2;

/// How often a checkpoint is asked for again, because the node that was coordinating it went down.
pub const CHECKPOINT_RESTARTS_MAX: u32 = 3;

/// A random number that is not 0, for all attempts of one call.
#[must_use]
pub fn call_id() -> u64 {
    (u128::from_le_bytes(nonce()) as u64).max(1)
}

/// One attempt of a call.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// Identifies the call.
    pub(crate) call: u64,
    /// Earlier attempts that may still arrive.
    pub(crate) abandoned: u32,
}

/// How a round ended.
#[derive(Debug)]
pub enum Round<T> {
    /// The reply, and the address that gave it.
    Answered(T, String),
    /// A refusal that no retry can change, and the address that gave it.
    Refused(ErrorDetail, String),
    /// Another round may succeed.
    Failed,
}

/// The attempts of one call.
#[derive(Debug)]
pub struct Retries {
    deadline: Instant,
    next: Attempt,
    backoff: Backoff,
    /// The longest pause that a node asked for in the last round.
    asked_ms: u32,
    failures: Vec<(String, ErrorDetail)>,
    last: String,
}

impl Retries {
    /// Begins a call.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Retries {
            deadline,
            next: Attempt { call: call_id(), abandoned: 0 },
            backoff: Backoff::default(),
            asked_ms: 0,
            failures: Vec::new(),
            last: "nothing was tried".into(),
        }
    }

    /// Asks each address once. `ask` gets the address, the attempt to send along and the time that is left.
    pub async fn round<T, F>(
        &mut self,
        mut addresses: Vec<String>,
        ask: impl Fn(String, Attempt, Duration) -> F,
    ) -> Round<T>
    where
        F: Future<Output = Result<T, ErrorDetail>>,
    {
        self.asked_ms = 0;
        let (mut at, mut hints) = (0, 0);
        let (mut foreign, mut has_other_failure) = (None, false);
        while let Some(address) = addresses.get(at).cloned() {
            // Once a round: it may have asked for a pause.
            let was_asked = addresses[..at].contains(&address);
            at += 1;
            if was_asked {
                continue;
            }
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let detail = match ask(address.clone(), self.next, left).await {
                Ok(reply) => return Round::Answered(reply, address),
                // Another cluster may have taken only this address.
                Err(detail) if detail.kind() == ErrorKind::WrongCluster => detail,
                Err(detail) if !detail.kind().action().retries() => return Round::Refused(detail, address),
                Err(detail) => detail,
            };
            if detail.kind() != ErrorKind::NotLeader {
                self.next.abandoned += 1;
            } else if !detail.leader_address.is_empty() && hints < HINTS_PER_ROUND {
                hints += 1;
                addresses.insert(at, detail.leader_address.clone());
            }
            match detail.kind() {
                ErrorKind::WrongCluster => foreign = Some(Round::Refused(detail.clone(), address.clone())),
                _ => has_other_failure = true,
            }
            self.record(address, detail);
        }
        foreign.filter(|_| !has_other_failure).unwrap_or(Round::Failed)
    }

    fn record(&mut self, address: String, detail: ErrorDetail) {
        self.asked_ms = self.asked_ms.max(detail.retry_after_ms);
        // A node's own reason says more than a failed connection to the next one.
        let is_reason = |detail: &ErrorDetail| {
            detail.kind() == ErrorKind::WrongCluster
                || (detail.retry_after_ms > 0 && detail.kind() != ErrorKind::NotLeader)
        };
        let is_late = Instant::now() >= self.deadline;
        let has_reason =
            self.failures.iter().any(|(known, failure)| (is_late || *known != address) && is_reason(failure));
        if is_reason(&detail) || !has_reason {
            self.last = format!("{address}: {}", detail.message);
        }
        match self.failures.iter_mut().find(|(known, _)| *known == address) {
            // An attempt that the deadline cut short says less than the one before it.
            Some(_) if is_late => {}
            Some((_, known)) => *known = detail,
            None => self.failures.push((address, detail)),
        }
    }

    /// The pause before the next round, or `None` if there is no time for one.
    pub fn pause(&mut self) -> Option<Duration> {
        Some(self.backoff.pause(self.asked_ms)).filter(|pause| Instant::now() + *pause < self.deadline)
    }

    /// Makes pauses short again, because another node has taken over.
    pub(crate) fn hurry(&mut self) {
        self.backoff.reset();
    }

    /// The addresses that were asked, each with its latest failure.
    #[must_use]
    pub fn failures(&self) -> &[(String, ErrorDetail)] {
        &self.failures
    }

    /// The latest reason that a node gave, or else the last failure, with its address.
    pub(crate) fn last(&self) -> &str {
        &self.last
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::cell::RefCell;

    use tonic::Status;

    use super::*;
    use crate::error::detail_of;

    fn retries() -> Retries {
        Retries::until(Instant::now() + Duration::from_mins(1))
    }

    #[tokio::test]
    async fn a_named_leader_is_asked_next_and_attempts_that_may_still_arrive_are_counted() {
        let (mut retries, asked) = (retries(), RefCell::new(Vec::new()));
        let ask = |address: String, attempt: Attempt, _| {
            asked.borrow_mut().push(format!("{address}{}", attempt.abandoned));
            let kind = if address == "a" { ErrorKind::NotLeader } else { ErrorKind::Unavailable };
            let detail = ErrorDetail { kind: kind.into(), leader_address: "c".into(), ..Default::default() };
            std::future::ready(Err::<(), _>(detail))
        };
        for _ in 0..2 {
            let round = retries.round(["a", "b", "c"].map(String::from).into(), &ask).await;
            assert_matches!(round, Round::Failed);
        }
        assert_eq!(*asked.borrow(), ["a0", "c0", "b1", "a2", "c2", "b3"]);
        assert_eq!(retries.failures().len(), 3);
    }

    #[tokio::test]
    async fn an_oversized_message_is_refused_by_the_first_node() {
        let ask = |_, _, _| std::future::ready(Err::<(), _>(detail_of(&Status::out_of_range("too large"))));
        let round = retries().round(vec!["a".into(), "b".into()], ask).await;
        let Round::Refused(detail, address) = round else { panic!("{round:?}") };
        assert_eq!((detail.kind(), address.as_str()), (ErrorKind::TooLarge, "a"));
    }

    #[test]
    fn the_reason_of_a_node_outlasts_a_failed_connection_to_the_next() {
        let mut retries = Retries::until(Instant::now() + Duration::from_hours(1));
        for (address, message, retry_after_ms) in
            [("a", "node 3 is needed", 10), ("b", "tcp connect error", 0)]
        {
            let kind = ErrorKind::Unavailable.into();
            retries.record(
                address.into(),
                ErrorDetail { kind, message: message.into(), retry_after_ms, ..Default::default() },
            );
        }
        assert_eq!(retries.last(), "a: node 3 is needed");
    }
}
