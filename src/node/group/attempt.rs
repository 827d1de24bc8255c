//! Numbers the attempts of the call that a task serves (`meta::attempts`): the client's retries, and within each this node's.

use std::cell::Cell;

use evershard_proto::v1::CallAttempt;

tokio::task_local! {
    static NEXT: Cell<Option<CallAttempt>>;
}

/// Runs the handler of a call. `header` is its [`evershard_proto::ATTEMPT_METADATA`].
pub(crate) fn as_attempt<F: Future>(
    header: Option<&str>,
    handler: F,
) -> impl Future<Output = F::Output> + use<F> {
    let parse = |header: &str| {
        let (call, retries) = header.split_once(':')?;
        Some(CallAttempt { call: call.parse().ok()?, number: u64::from(retries.parse::<u32>().ok()?) << 32 })
    };
    NEXT.scope(Cell::new(header.and_then(parse)), handler)
}

/// `None` outside of a handler.
pub(super) fn next_attempt() -> Option<CallAttempt> {
    let take = |next: &Cell<Option<CallAttempt>>| {
        let first = || CallAttempt { call: uuid::Uuid::new_v4().as_u64_pair().1, number: 0 };
        let attempt = next.get().unwrap_or_else(first);
        next.set(Some(CallAttempt { number: attempt.number.saturating_add(1), ..attempt }));
        attempt
    };
    NEXT.try_with(take).ok()
}
