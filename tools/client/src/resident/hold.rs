//! Takes, watches and ends the hold on the resident tables, in a task of its own.
//!
//! A hold is taken when a call needs rows. It ends when the rows are dropped: at the trainer's request, or because another client
//! waits and everything is committed. The first of several workers ends it only at the trainer's request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request;
use evershard_proto::v1::{self, HoldAction, HoldReply, HoldRequest};
use futures_util::future::{select_all, try_join_all};

use super::grant;
use super::state::Shared;
use super::table_rows::TableRows;
use crate::Error;
use crate::group_call::{GroupCall, To};

/// A hold lasts this long before it yields, so that a client that writes all the time does not stop the training.
const LASTS_AT_LEAST: Duration = Duration::from_secs(1);
/// Within a client's time for one attempt.
const WATCH_MS: u32 = 2000;
const AFTER_FAILURE: Duration = Duration::from_millis(100);
/// For the release after the rows were closed.
const LAST_RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// A worker can open resident rows several times, and each hold needs a higher number than the one before.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);

/// Returns when the tables are held. That may have changed by the caller's next look.
///
/// # Errors
/// What kept the hold from being taken; [`Error::Closed`].
pub(super) async fn ensure(shared: &Shared) -> Result<(), Error> {
    let is_held = shared.change(|state| {
        state.needs_hold |= state.hold.is_none();
        state.hold.is_some()
    })?;
    if is_held {
        return Ok(());
    }
    shared.wait_until(|state| !state.needs_hold).await?;
    shared.lock().refusal.clone().map_or(Ok(()), Err)
}

/// Runs until the rows are closed.
pub(super) async fn keep(shared: Arc<Shared>) {
    let _has_ended = shared.has_ended.drop_guard_ref();
    while shared.wait_until(|state| state.needs_hold).await.is_ok() {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let hold = Hold { shared: &shared, number };
        shared.closed.run_until_cancelled(hold.serve()).await;
        if shared.is_closed() {
            let _ = tokio::time::timeout(LAST_RELEASE_WITHIN, hold.release()).await;
        }
    }
}

struct Hold<'a> {
    shared: &'a Shared,
    number: u64,
}

impl Hold<'_> {
    /// One hold from its beginning to its end.
    async fn serve(&self) {
        let shared = self.shared;
        let grant = self.take().await;
        let taken = grant.clone().and_then(|grant| grant::tables_of(&grant));
        let (tables, versions) = taken.as_ref().map(versions_of).unwrap_or_default();
        let _ = shared.change(|state| {
            state.needs_hold = false;
            state.refusal = taken.as_ref().err().cloned();
            state.hold = taken.is_ok().then_some(self.number);
            state.grant = grant.ok();
            state.cache.tables = taken.unwrap_or_default();
        });
        let watch = async {
            tokio::time::sleep(LASTS_AT_LEAST).await;
            self.until_wanted(tables, versions).await;
            let _ = shared.change(|state| {
                state.is_wanted = state.hold.is_some();
                state.drop_rows_if_wanted();
            });
            std::future::pending().await
        };
        tokio::select! {
            _ = shared.wait_until(|state| state.hold.is_none()) => {}
            () = watch => {}
        }
        // Shards that an attempt has failed at may have the hold too. The next hold replaces this one.
        while self.release().await.is_err_and(|error| error.is_retryable()) && !shared.lock().needs_hold {
            tokio::time::sleep(AFTER_FAILURE).await;
        }
        let _ = shared.change(|state| state.released = self.number);
    }

    /// Holds the tables on every shard, and returns the grant.
    async fn take(&self) -> Result<Bytes, Error> {
        let request = HoldRequest {
            tables: self.shared.names.keys().copied().collect(),
            ..self.request(HoldAction::Take)
        };
        let replies = self.ask_all(&request).await?;
        self.shared.lock().span_bytes_max = grant::span_bytes_max(&replies);
        Ok(grant::of(&replies))
    }

    async fn release(&self) -> Result<(), Error> {
        self.ask_all(&self.request(HoldAction::Release)).await.map(drop)
    }

    /// Returns when a shard wants the hold back.
    async fn until_wanted(&self, tables: Vec<u32>, versions: Vec<u64>) {
        let inner = &self.shared.inner;
        let wait_ms =
            WATCH_MS.min(u32::try_from(inner.options.attempt_timeout.as_millis() / 2).unwrap_or(u32::MAX));
        let request = &HoldRequest { tables, versions, wait_ms, ..self.request(HoldAction::Watch) };
        loop {
            if let Ok(routing) = inner.routing.table(inner.deadline()).await {
                let watches = Vec::from_iter(
                    routing.shards.iter().map(|shard| Box::pin(self.watch(shard.group, request))),
                );
                if select_all(watches).await.0.is_ok() {
                    return;
                }
            }
            // A shard was split, or cannot be reached. The next commit reports an error that lasts.
            tokio::time::sleep(AFTER_FAILURE).await;
        }
    }

    async fn watch(&self, group: u64, request: &HoldRequest) -> Result<(), Error> {
        while !self.ask(group, request, self.shared.inner.deadline()).await?.is_wanted {}
        Ok(())
    }

    /// The replies of all shards, each with its first key.
    async fn ask_all(&self, request: &HoldRequest) -> Result<Vec<(u64, HoldReply)>, Error> {
        let inner = &self.shared.inner;
        let deadline = inner.deadline();
        loop {
            let routing = inner.routing.table(deadline).await?;
            let mut asked =
                Vec::from_iter(routing.shards.iter().map(|shard| self.ask(shard.group, request, deadline)));
            // Two jobs that each got some of the shards would wait for each other, so the first shard decides.
            let later = asked.split_off(usize::from(request.action() == HoldAction::Take));
            let asking = async {
                let mut replies = try_join_all(asked).await?;
                replies.extend(try_join_all(later).await?);
                Ok::<_, Error>(routing.shards.iter().map(|shard| shard.range_start).zip(replies).collect())
            };
            match asking.await {
                Err(error) if error.is_gone() && Instant::now() < deadline => {}
                replies => return replies,
            }
        }
    }

    async fn ask(&self, group: u64, request: &HoldRequest, deadline: Instant) -> Result<HoldReply, Error> {
        let call = GroupCall { operation: "hold tables at", group, to: To::Leader, deadline };
        let take = |reply| match reply {
            Reply::Hold(reply) => Ok(reply),
            _ => Err("the reply does not match the request".into()),
        };
        call.ask(&self.shared.inner, Request::Hold(HoldRequest { group, ..request.clone() }), take).await
    }

    fn request(&self, action: HoldAction) -> HoldRequest {
        let hold = Some(v1::Hold { worker: Some(self.shared.worker), number: self.number });
        HoldRequest { hold, action: action.into(), ..HoldRequest::default() }
    }
}

/// The tables' numbers, and the versions of their definitions.
fn versions_of(tables: &BTreeMap<u32, TableRows>) -> (Vec<u32>, Vec<u64>) {
    tables.iter().map(|(number, table)| (*number, table.schema.version())).unzip()
}
