//! What a node tells of work that takes long: a checkpoint, a restore, a replay.
//!
//! Invariants:
//! - the work is asked for again only when a node has said, before anything else, that nobody led: then nothing was done;
//! - when it cannot be heard any more, nobody knows here what became of it, and the error says so, and who does.
//!
//! Not here: what the events mean (`create`, `restore`, `replay`).

use std::future::Future;
use std::time::Duration;

use evershard_proto::v1::ErrorKind;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status, Streaming};

use crate::connection::{Connection, Node};
use crate::error::{CtlError, detail_of, is_transient, words};

/// An election takes about as long.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// What is asked for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Work {
    /// Like "create a checkpoint".
    pub(super) action: &'static str,
    /// Who tells what became of it.
    pub(super) look: &'static str,
}

/// The events of work that was begun.
pub(super) struct Events<T> {
    work: Work,
    address: String,
    stream: Streaming<T>,
    first: Option<Result<Option<T>, Status>>,
}

impl Work {
    /// Asks the meta leader or else any node, again while nobody leads and time is left, and waits for the first event as long as it takes.
    pub(super) async fn begin<T, F>(
        self,
        connection: &Connection,
        ask: impl Fn(Node) -> F,
    ) -> Result<Events<T>, CtlError>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let mut leaderless = None;
        loop {
            let (mut stream, address) =
                match (connection.call_meta_leader(self.action, &ask).await, leaderless.take()) {
                    // Time is up: what was heard before says more.
                    (Err(CtlError::Unavailable { .. }), Some(error)) => return Err(error),
                    (begun, _) => begun?,
                };
            let first = stream.message().await;
            match &first {
                Err(status)
                    if nobody_led(status) && Instant::now() + ASK_AGAIN_AFTER < connection.deadline() =>
                {
                    leaderless = Some(self.error(&address, status));
                    sleep(ASK_AGAIN_AFTER).await;
                }
                _ => return Ok(Events { work: self, address, stream, first: Some(first) }),
            }
        }
    }

    fn error(self, address: &str, status: &Status) -> CtlError {
        let (address, action, message) = (address.to_owned(), self.action, words(status));
        match detail_of(status) {
            // A node says why. This is said by the connection to it, or by its own to whom it asked.
            None => CtlError::Unheard { address, action, reason: message, look: self.look },
            Some(_) if is_transient(status) => CtlError::NotNow { address, action, message },
            Some(_) => CtlError::Refused { address, action, message },
        }
    }
}

fn nobody_led(status: &Status) -> bool {
    detail_of(status).is_some_and(|detail| detail.kind() == ErrorKind::NotLeader)
}

impl<T> Events<T> {
    /// The next event; `None` after the last.
    pub(super) async fn next(&mut self) -> Result<Option<T>, CtlError> {
        let heard = match self.first.take() {
            Some(first) => first,
            None => self.stream.message().await,
        };
        heard.map_err(|status| self.work.error(&self.address, &status))
    }

    /// It ended without a result.
    pub(super) fn no_result(&self) -> CtlError {
        let Work { action, look } = self.work;
        let reason = "the node ended the call without a result".to_owned();
        CtlError::Unheard { address: self.address.clone(), action, reason, look }
    }
}
