//! One push of a step, from when its parts are kept until the shards have them or it is withdrawn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};

use super::Contribution;
use crate::Error;
use crate::context::Inner;
use crate::push::PushReceipt;

/// For telling the shards that a push was withdrawn.
const TELL_WITHIN: Duration = Duration::from_secs(1);

/// A push whose parts are kept, and not yet taken in by the shards.
/// Dropped before every shard has it, it is withdrawn: whoever stopped waiting may push the same again.
#[derive(Debug)]
pub(crate) struct Begun {
    contribution: Contribution,
    push: u64,
    receipt: PushReceipt,
    is_settled: bool,
}

impl Begun {
    pub(super) fn new(contribution: Contribution, push: u64, receipt: PushReceipt) -> Self {
        Begun { contribution, push, receipt, is_settled: false }
    }

    /// Waits until the leaders of all its shards have it in memory.
    ///
    /// # Errors
    /// What a shard refused, or [`Error::Unavailable`]: the push is not part of the step, on no shard.
    pub(crate) fn wait(mut self, inner: Arc<Inner>) -> BoxFuture<'static, Result<PushReceipt, Error>> {
        Box::pin(async move {
            let (groups, sent) = self.contribution.send_push(&inner, self.push).await;
            if let Err(error) = sent {
                self.withdraw();
                // So that the shards give back the room that its parts take. One that does not hear of it hears of it at the tick.
                let deadline = Instant::now() + TELL_WITHIN;
                let told =
                    groups.into_iter().map(|group| self.contribution.ask(&inner, group, None, deadline));
                join_all(told).await;
                return Err(error);
            }
            self.is_settled = true;
            inner.stats.acked(self.receipt.rows as u64);
            Ok(self.receipt)
        })
    }

    fn withdraw(&mut self) {
        if !std::mem::replace(&mut self.is_settled, true) {
            self.contribution.kept.lock().withdraw(self.push);
        }
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        self.withdraw();
    }
}
