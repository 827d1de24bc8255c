//! The driver of the restore, split and step protocols.
//!
//! A protocol names its phases and performs one at a time. The driver owns what they have in common: the order, the
//! interruption of a phase that is no longer wanted, the way to the cleanup, and the transcript in the log.

use std::fmt::Debug;
use std::pin::pin;

use evershard_node::error::RequestError;

/// What follows a phase.
pub(super) enum Next<P: Protocol> {
    Phase(P::Phase),
    Done(P::Output),
}

/// One run of a protocol.
pub(super) trait Protocol: Sized + Send {
    const NAME: &'static str;
    type Phase: Copy + Debug + Send;
    type Output: Send;

    fn perform(
        &mut self,
        phase: Self::Phase,
    ) -> impl Future<Output = Result<Next<Self>, RequestError>> + Send;

    /// Whether the phase may be dropped at any await. No such phase may follow a failure.
    fn is_interruptible(_phase: Self::Phase) -> bool {
        false
    }

    /// The phase that cleans up after a failed one. By default the run ends with the error.
    fn after_failure(
        &mut self,
        _phase: Self::Phase,
        error: RequestError,
    ) -> Result<Self::Phase, RequestError> {
        Err(error)
    }
}

/// Runs a protocol from `phase` to its end. An interruptible phase fails as soon as `interruption` gives an error.
pub(super) async fn drive<P: Protocol>(
    mut protocol: P,
    mut phase: P::Phase,
    interruption: impl Future<Output = RequestError> + Send,
) -> Result<P::Output, RequestError> {
    let mut interruption = pin!(interruption);
    loop {
        tracing::debug!("{}: {phase:?}", P::NAME);
        let outcome = tokio::select! {
            biased;
            error = &mut interruption, if P::is_interruptible(phase) => Err(error),
            outcome = protocol.perform(phase) => outcome,
        };
        phase = match outcome {
            Ok(Next::Phase(next)) => next,
            Ok(Next::Done(output)) => return Ok(output),
            Err(error) => {
                tracing::debug!(%error, "{}: {phase:?} failed", P::NAME);
                protocol.after_failure(phase, error)?
            }
        };
    }
}
