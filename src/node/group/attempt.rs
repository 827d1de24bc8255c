//! Numbers the attempts of the call that a task serves (`meta::attempts`): the client's retries, and within each this node's.

use std::cell::Cell;

use evershard_proto::ATTEMPT_METADATA;
use evershard_proto::v1::CallAttempt;
use evershard_storage::mutants::Mutant;
use tonic::Request;

tokio::task_local! {
    static NEXT: Cell<Option<CallAttempt>>;
}

/// Runs the handler of a call. `header` is its [`ATTEMPT_METADATA`].
pub fn as_attempt<F: Future>(header: Option<&str>, handler: F) -> impl Future<Output = F::Output> + use<F> {
    let attempt = header.and_then(parse).filter(|_| !Mutant::AttemptUnnumbered.is_on());
    NEXT.scope(Cell::new(attempt), handler)
}

/// Makes work that outlives a handler a part of the attempt that this task serves.
pub fn in_attempt<F: Future>(work: F) -> impl Future<Output = F::Output> + use<F> {
    NEXT.scope(Cell::new(current_attempt()), work)
}

/// Reads `CALL:RETRIES` from a client, or `CALL:RETRIES:PROPOSALS` from a node that has forwarded the call.
fn parse(header: &str) -> Option<CallAttempt> {
    let (call, counts) = header.split_once(':')?;
    let (retries, proposals) = counts.split_once(':').unwrap_or((counts, "0"));
    let count = |text: &str| text.parse::<u32>().ok().map(u64::from);
    Some(CallAttempt { call: call.parse().ok()?, number: (count(retries)? << 32) | count(proposals)? })
}

/// The number that the next proposal would get, if the call has an id.
pub(super) fn current_attempt() -> Option<CallAttempt> {
    NEXT.try_with(Cell::get).ok().flatten()
}

/// Makes a request to another node a part of the attempt that this task serves.
pub fn with_attempt<T>(mut request: Request<T>) -> Request<T> {
    let header = |CallAttempt { call, number }| format!("{call}:{}:{}", number >> 32, number as u32).parse();
    if let Some(Ok(header)) = current_attempt().map(header) {
        request.metadata_mut().insert(ATTEMPT_METADATA, header);
    }
    request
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_forwarded_call_continues_the_numbers() {
        let handler = async { (next_attempt(), with_attempt(Request::new(()))) };
        let (first, forwarded) = as_attempt(Some("7:2"), handler).await;
        assert_eq!(first, Some(CallAttempt { call: 7, number: 2 << 32 }));
        let header = forwarded.metadata().get(ATTEMPT_METADATA).unwrap().to_str().unwrap();
        assert_eq!(parse(header), Some(CallAttempt { call: 7, number: (2 << 32) + 1 }));
    }
}
