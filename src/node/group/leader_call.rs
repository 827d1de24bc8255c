//! Retries a call until it reaches a group's leader.

use std::time::Duration;

use crate::error::RequestError;

/// Repeats an idempotent `call` after transient errors until `is_over`, and returns its last result. Each attempt goes to
/// the leader that the previous one named, or else to the address from `guess`.
pub async fn call_leader<T, F: Future<Output = Result<T, RequestError>>>(
    group: u64,
    pause: Duration,
    mut guess: impl FnMut() -> Option<String>,
    call: impl Fn(String) -> F,
    is_over: impl Fn() -> bool,
) -> Result<T, RequestError> {
    let mut hint = None;
    loop {
        let address = hint.or_else(&mut guess).ok_or_else(|| RequestError::not_leader(group, None))?;
        tracing::trace!(%address, group, "calling a group's leader");
        let error = match call(address).await {
            Err(error) if error.kind().is_transient() && !is_over() => error,
            result => return result,
        };
        tracing::debug!(group, %error, "retrying a call to the leader");
        hint = Some(error.0.leader_address).filter(|address| !address.is_empty());
        tokio::time::sleep(pause).await;
    }
}
