//! Sessions: issued by the cluster, kept alive by this client.
//!
//! Invariants:
//! - an open that is tried again is tried with its nonce, so that it is one session whatever was lost;
//! - a session is kept alive as long as a lane uses it, and no longer: the cluster ends it when its lease is over;
//! - nobody waits beyond his deadline for a session that another opens;
//! - a renewal comes due at a third of its session's lease, and is waited for until five sixths of it are over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use evershard_proto::v1::{OpenSessionRequest, RenewSessionRequest, WorkerIdentity};
use futures_util::future::BoxFuture;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::Error;
use crate::admin::Admin;

/// Closing a client waits no longer for the cluster.
const CLOSE_WITHIN: Duration = Duration::from_millis(250);

/// A session that is kept alive.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// Lanes that number their messages under it.
    uses: usize,
    length: Duration,
    due: Instant,
}

impl Lease {
    /// A lease of `seconds` that was asked for at `asked_at`: the cluster counts from then at the earliest.
    fn new(uses: usize, seconds: u32, asked_at: Instant) -> Self {
        let length = Duration::from_secs(u64::from(seconds.max(1)));
        Lease { uses, length, due: asked_at + length / 3 }
    }
}

/// The sessions of a client.
#[derive(Debug)]
pub(crate) struct Sessions {
    admin: Admin,
    /// Whose they are: they end when it is fenced, and no more are opened.
    worker: Option<WorkerIdentity>,
    /// See [`Sessions::outlast_worker`].
    is_late: AtomicBool,
    shared: tokio::sync::Mutex<Option<u64>>,
    is_shared_in_doubt: AtomicBool,
    live: Mutex<BTreeMap<u64, Lease>>,
    opened: Notify,
}

impl Sessions {
    pub(crate) fn new(admin: Admin, worker: Option<WorkerIdentity>) -> Arc<Self> {
        Arc::new(Sessions {
            admin,
            worker,
            is_late: AtomicBool::new(false),
            shared: tokio::sync::Mutex::new(None),
            is_shared_in_doubt: AtomicBool::new(false),
            live: Mutex::default(),
            opened: Notify::new(),
        })
    }

    /// Lets sessions open after the worker's end, until another worker takes its rank.
    pub(crate) fn outlast_worker(&self) {
        self.is_late.store(true, Ordering::Relaxed);
    }

    /// The session that lanes start with, used once more until [`Sessions::release`].
    pub(crate) async fn shared(&self, deadline: Instant) -> Result<u64, Error> {
        let since = Instant::now();
        let Ok(mut shared) = tokio::time::timeout_at(deadline.into(), self.shared.lock()).await else {
            return Err(Error::Unavailable {
                operation: "open a session".into(),
                tried: vec!["the meta group, for another push".into()],
                last: "no answer yet".into(),
                elapsed: since.elapsed(),
            });
        };
        if self.is_shared_in_doubt.swap(false, Ordering::Relaxed) {
            *shared = None;
        }
        // One that ended, or that every lane gave up, is not kept alive any more.
        if let Some(session) = *shared
            && let Some(lease) = self.live.lock().get_mut(&session)
        {
            lease.uses += 1;
            return Ok(session);
        }
        let session = self.open(deadline).await?;
        *shared = Some(session);
        Ok(session)
    }

    /// A restore has probably ended the shared session, so later lanes get a new one. A worker is fenced, and cannot.
    pub(crate) fn doubt_shared(&self) {
        self.is_shared_in_doubt.store(self.worker.is_none(), Ordering::Relaxed);
    }

    /// A session of its own, for a lane that gave one up, until [`Sessions::release`].
    pub(crate) async fn open(&self, deadline: Instant) -> Result<u64, Error> {
        let nonce = crate::nonce::nonce();
        let is_late = self.is_late.load(Ordering::Relaxed);
        let request = OpenSessionRequest { nonce: nonce.to_vec().into(), worker: self.worker, is_late };
        let asked_at = Instant::now();
        let reply = self
            .admin
            .call("open a session", deadline, move |mut client| {
                let request = request.clone();
                async move { client.open_session(request).await }
            })
            .await?;
        self.live.lock().insert(reply.session, Lease::new(1, reply.lease_seconds, asked_at));
        self.opened.notify_one();
        Ok(reply.session)
    }

    /// A lane uses `session` no longer. Other lanes may: numbers are per session and shard.
    pub(crate) fn release(&self, session: u64) {
        let mut live = self.live.lock();
        if let Some(lease) = live.get_mut(&session) {
            lease.uses = lease.uses.saturating_sub(1);
            if lease.uses == 0 {
                live.remove(&session);
            }
        }
    }

    /// The cluster has ended `session`, for all lanes.
    pub(crate) fn expired(&self, session: u64) {
        self.live.lock().remove(&session);
    }

    /// Asks the cluster to end the sessions. If that fails, they end with their leases. A worker's end with the worker.
    pub(crate) fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.worker.is_some() {
                return;
            }
            let (live, deadline) = (std::mem::take(&mut *self.live.lock()), Instant::now() + CLOSE_WITHIN);
            let close = |session: u64| {
                self.admin.call("close a session", deadline, move |mut client| async move {
                    client.renew_session(RenewSessionRequest { session, close: true }).await
                })
            };
            let _ = tokio::time::timeout(CLOSE_WITHIN, join_all(live.into_keys().map(close))).await;
        })
    }

    /// Renews leases until `stop`.
    pub(crate) async fn renew(self: Arc<Self>, stop: CancellationToken) {
        loop {
            let due = self.live.lock().values().map(|lease| lease.due).min();
            let pause = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                // A new session may come due before those that were known.
                () = self.opened.notified() => continue,
                () = pause => {}
            }
            let now = Instant::now();
            let due: Vec<(u64, Lease)> = self
                .live
                .lock()
                .iter()
                .filter(|(_, lease)| lease.due <= now)
                .map(|(session, lease)| (*session, *lease))
                .collect();
            tokio::select! {
                () = stop.cancelled() => return,
                _ = join_all(due.iter().map(|(session, lease)| self.renew_one(*session, *lease))) => {}
            }
        }
    }

    async fn renew_one(&self, session: u64, lease: Lease) {
        let asked_at = Instant::now();
        let renewed =
            self.admin.call("renew a session", asked_at + lease.length / 2, move |mut client| async move {
                client.renew_session(RenewSessionRequest { session, close: false }).await
            });
        let renewed = renewed.await;
        let mut live = self.live.lock();
        match renewed {
            // It may have been released meanwhile.
            Ok(reply) => {
                if let Some(lease) = live.get_mut(&session) {
                    *lease = Lease::new(lease.uses, reply.lease_seconds, asked_at);
                }
            }
            Err(Error::SessionExpired(_)) => drop(live.remove(&session)),
            Err(error) => {
                tracing::warn!(session, %error, "the session's lease was not renewed");
                if let Some(lease) = live.get_mut(&session) {
                    lease.due = Instant::now() + lease.length / 12;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::node_channel::NodeChannels;
    use crate::routing_cache::RoutingCache;

    #[tokio::test]
    async fn nobody_waits_beyond_his_deadline_for_who_opens_a_session() {
        const PATIENCE: Duration = Duration::from_secs(10);
        // It takes connections, and never says a word.
        let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = format!("http://{}", hung.local_addr().expect("bound"));
        let channels =
            NodeChannels::new(PATIENCE, Default::default(), TaskTracker::new(), CancellationToken::new());
        let admin = Admin::new(Arc::new(RoutingCache::new(vec![address], channels)), PATIENCE);
        let sessions = Sessions::new(admin, None);
        let mut patient = std::pin::pin!(sessions.shared(Instant::now() + PATIENCE));
        let impatient = sessions.shared(Instant::now() + PATIENCE / 200);
        tokio::select! {
            biased;
            opened = &mut patient => panic!("he who opens it gave up first: {opened:?}"),
            opened = impatient => assert!(opened.is_err(), "{opened:?}"),
        }
    }
}
