//! Pulls the result of a BSP step before it commits. For the Python package; not a stable interface.
//!
//! The rows are those that the commit stores, unless a push of the step fails or one of its workers is replaced first. So all
//! workers of the job must restart if one does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{AnnounceStepRequest, AnnouncedParts, StepIdentity};
use futures_util::future::BoxFuture;
use futures_util::future::join_all;
use tokio::sync::Mutex;

use crate::cached_rows::{Attempt, refresh_together};
use crate::contribution::Contribution;
use crate::group_call::{GroupCall, To};
pub use crate::log_ends::LogEnds;
use crate::{CachedRows, Client, Error, Worker};

/// A shard that has not heard the announcement by then answers pulls after the commit.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(2);

/// A step that has all of this worker's pushes. It can be used while the worker waits in that step's tick.
#[derive(Debug, Clone)]
pub struct EarlyStep {
    client: Client,
    attempt: Arc<Attempt>,
    shards: Vec<AnnouncedParts>,
    /// Locked during a [`EarlyStep::repeat`].
    contribution: Arc<Mutex<Contribution>>,
}

impl EarlyStep {
    /// The worker's open step, whose pushes may still be in flight. `None` if the job does not support this.
    #[must_use]
    pub fn of(worker: &Worker) -> Option<Self> {
        let client = worker.client().clone();
        let routing = &client.inner.routing;
        let table = routing.known()?;
        let contribution = worker.contribution.clone()?;
        let shards = contribution.announcement(routing, &table)?;
        let attempt = Arc::new(Attempt::new(worker.identity(), worker.clock()));
        Some(EarlyStep { client, attempt, shards, contribution: Arc::new(Mutex::new(contribution)) })
    }

    /// For [`LogEnds::of`].
    #[must_use]
    pub fn identity(&self) -> StepIdentity {
        self.attempt.identity()
    }

    /// Records that the step's tick has succeeded. Rows that were pulled early then count as stored rows.
    pub fn confirm(&self) {
        self.attempt.confirm();
    }

    /// Tells every shard that this worker pushes no more in the step. Pulls are answered early once all workers have.
    pub async fn announce(&self) {
        self.announce_parts(&self.shards).await;
    }

    /// Sends the pushes that new leaders and the halves of a split lack, and announces them. Otherwise only the tick would.
    /// Does nothing once the step is over, or while an earlier call runs.
    pub async fn repeat(&self) {
        let inner = &self.client.inner;
        let Ok(turn) = self.contribution.try_lock() else { return };
        let Some(step) = turn.copy_at(self.attempt.step) else { return };
        // The tick reports an error that lasts.
        if step.deliver(inner).await.is_ok()
            && let Some(shards) =
                inner.routing.known().and_then(|table| step.announcement(&inner.routing, &table))
        {
            self.announce_parts(&shards).await;
        }
    }

    async fn announce_parts(&self, shards: &[AnnouncedParts]) {
        let mut by_leader = BTreeMap::<String, Vec<AnnouncedParts>>::new();
        for parts in shards {
            let leader = self.client.inner.routing.leader(parts.group);
            by_leader.entry(leader.unwrap_or_default()).or_default().push(*parts);
        }
        join_all(Vec::from_iter(by_leader.into_iter().map(|(address, shards)| self.tell(address, shards))))
            .await;
    }

    fn tell(&self, address: String, shards: Vec<AnnouncedParts>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (inner, deadline) = (&self.client.inner, Instant::now() + ANNOUNCE_WITHIN);
            let call = |group| GroupCall { operation: "announce a step to", group, to: To::Leader, deadline };
            let request = |shards| {
                Request::AnnounceStep(AnnounceStepRequest {
                    worker: Some(self.attempt.worker),
                    step: self.attempt.step,
                    shards,
                })
            };
            let all = request(shards.clone());
            if !address.is_empty()
                && call(shards[0].group).attempt(inner, &address, all, ANNOUNCE_WITHIN / 2).await.is_ok()
            {
                return;
            }
            // This also finds the new leaders of shards that the worker has no rows on.
            let mut calls = Vec::new();
            for parts in shards {
                let (call, request) = (call(parts.group), request(vec![parts]));
                calls.push(async move { call.ask(inner, request, |_| Ok(())).await });
            }
            join_all(calls).await;
        })
    }

    /// Starts on the work of [`EarlyStep::pull`] before the rows are needed. That call reports any error that lasts.
    /// Returns whether a shard has waited for the commit.
    pub async fn pull_ahead(&self, copies: &mut [CachedRows]) -> bool {
        let after = Some(&self.attempt);
        !copies.is_empty()
            && refresh_together(&mut Vec::from_iter(copies), after).await.is_ok_and(|pulled| pulled.waited)
    }

    /// Whether [`EarlyStep::pull`] would leave the copy as it is.
    #[must_use]
    pub fn is_current(&self, copy: &CachedRows, ends: &LogEnds) -> bool {
        copy.is_current_after(&self.attempt, ends)
    }

    /// Returns the rows of each copy after the step, and whether a shard has waited for the commit. It transfers only what the
    /// copies lack. The worker must tick meanwhile, because shards that cannot know the result answer when they have applied it.
    ///
    /// What was pulled ahead for this step is used if it misses no write up to `ends`.
    ///
    /// # Errors
    /// As [`crate::Table::pull`]; FENCED. The copies must be of one client.
    pub async fn pull(
        &self,
        mut copies: Vec<CachedRows>,
        ends: &LogEnds,
    ) -> Result<(Vec<Vec<f32>>, bool), Error> {
        let is_due = |copy: &&mut CachedRows| !self.is_current(copy, ends);
        let mut due = Vec::from_iter(copies.iter_mut().filter(is_due));
        let waited = !due.is_empty() && refresh_together(&mut due, Some(&self.attempt)).await?.waited;
        Ok((copies.into_iter().map(CachedRows::into_rows).collect(), waited))
    }
}
