//! Sessions: the meta group numbers them, its leader holds their leases, and the shards are told when they end.
//!
//! Invariants:
//! - a lease is volatile: a new meta leader gives every session a fresh one, so a session ends late, never early;
//! - what is remembered of leases is bounded by the sessions there are: those that ended are forgotten at the next look;
//! - a session that ended is told to the shards as (floor, live): it can never read as a new one,
//!   whose retried pushes would be applied again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{MetaView, Replicas};
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::{CLUSTER_VERSION_NAMESPACES, CLUSTER_VERSION_PLACEMENT, ShardCommand};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, ExpireSessions, OpenMetaSession, RenewSessionRequest, WorkerIdentity};
use parking_lot::Mutex;

/// What was said to a process that stood still is heard within this, once it goes on.
pub(super) const HEARD_WITHIN: Duration = Duration::from_millis(500);

/// When each session was last heard of, on the meta leader. `None` once its client has closed it.
#[derive(Debug, Default)]
struct Leases {
    heard: Mutex<(u64, HashMap<u64, Option<Instant>>)>,
}

impl Leases {
    /// Hears of `session` in the meta leader's term `term`.
    fn renew(&self, term: u64, session: u64, is_closed: bool) {
        let mut heard = self.heard.lock();
        if heard.0 != term {
            *heard = (term, HashMap::new());
        }
        let is_closed = is_closed || heard.1.get(&session) == Some(&None);
        heard.1.insert(session, (!is_closed).then(Instant::now));
    }

    /// Those of `sessions`, which are all there are, not heard of for `lease`; one seen for the first time in this term is
    /// heard of now.
    fn expired(&self, term: u64, sessions: impl Iterator<Item = u64>, lease: Duration) -> Vec<u64> {
        let now = Instant::now();
        let sessions: HashSet<u64> = sessions.collect();
        let mut heard = self.heard.lock();
        if heard.0 != term {
            *heard = (term, HashMap::new());
        }
        // One that was opened since the caller looked may go with them: it is heard of anew at the next look.
        heard.1.retain(|session, _| sessions.contains(session));
        let mut expired: Vec<u64> = sessions
            .into_iter()
            .filter(|s| {
                heard.1.entry(*s).or_insert(Some(now)).is_none_or(|at| now.duration_since(at) > lease)
            })
            .collect();
        expired.sort_unstable();
        expired
    }
}

/// Opens, renews and ends sessions.
#[derive(new)]
pub struct Sessions {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    #[new(default)]
    leases: Leases,
    /// Held while the shards are told of ended sessions.
    #[new(default)]
    ending_sessions: tokio::sync::Mutex<()>,
}

impl Sessions {
    /// Renews or closes a session here, or on the meta leader.
    pub async fn renew(&self, request: RenewSessionRequest) -> Result<(), RequestError> {
        let error = match self.renew_session_here(request) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        let leader = error.0.leader_address.clone();
        if error.kind() != ErrorKind::NotLeader || leader.is_empty() || leader == self.config.advertise {
            return Err(error);
        }
        let mut client = self.peers.admin(&leader)?;
        match client.renew_session(request).await {
            Ok(_) => Ok(()),
            Err(status) => Err(RequestError::from_status(&status)),
        }
    }

    /// Issues a session number, for a worker if one is given; the same nonce gives the same number.
    ///
    /// # Errors
    /// FENCED when the worker does not have its rank; UNAVAILABLE when the meta group took no command in time.
    pub async fn open_session(
        &self,
        nonce: bytes::Bytes,
        worker: Option<WorkerIdentity>,
        follows_splits: bool,
        scope: &Scope,
    ) -> Result<u64, RequestError> {
        self.view.require_cluster()?;
        if nonce.len() != 16 {
            let what = format!("a session's nonce has 16 bytes, not {}", nonce.len());
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        // An older build would drop the field, and its replica would differ.
        let follows_splits =
            follows_splits && self.view.meta_state().cluster_version >= CLUSTER_VERSION_PLACEMENT;
        let is_recorded =
            !scope.is_default() && self.view.meta_state().cluster_version >= CLUSTER_VERSION_NAMESPACES;
        let namespace = if is_recorded { scope.to_string() } else { String::new() };
        let open = Command::OpenSession(OpenMetaSession { nonce, worker, follows_splits, namespace });
        let outcome = self.proposer.propose_meta(open, Instant::now() + Duration::from_secs(10)).await?;
        Ok(outcome.session)
    }

    /// Renews a session's lease, on the meta leader.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; SESSION_EXPIRED when it ended.
    pub(crate) fn renew_session_here(&self, request: RenewSessionRequest) -> Result<(), RequestError> {
        let RenewSessionRequest { session, close } = request;
        let meta = self.replicas.meta();
        let leadership = meta.as_ref().map(|m| m.raft.leadership()).unwrap_or_default();
        // One that was cut off would take a renewal that the next leader never hears of.
        let serves = meta.as_ref().is_some_and(|m| m.raft.leading_term().is_ok());
        if !leadership.is_self || !serves {
            let leader = leadership.leader.filter(|_| !leadership.is_self);
            return Err(RequestError::not_leader(0, leader.as_ref()));
        }
        if self.view.meta_state().sessions.numbered(session).is_none_or(|s| s.ending) {
            let what =
                format!("session {session} has ended: the outcome of its unacknowledged pushes is unknown");
            return Err(RequestError::new(ErrorKind::SessionExpired, what));
        }
        self.leases.renew(leadership.term, session, close);
        Ok(())
    }

    /// Ends what was not heard of for the lease. Done by the meta leader's agent.
    pub(super) async fn expire_sessions(&self, term: u64) {
        let lease = Duration::from_secs(u64::from(self.config.session_lease_seconds));
        let unheard_of = || {
            let state = self.view.meta_state();
            self.leases.expired(term, state.sessions.iter().map(|s| s.session), lease)
        };
        let mut expired = unheard_of();
        if !expired.is_empty() {
            // This process may have stood still, and has yet to hear what was said meanwhile.
            tokio::time::sleep(HEARD_WITHIN).await;
            expired = unheard_of();
        }
        if !expired.is_empty() {
            // A leader that was frozen or cut off has heard of nobody, and another may have: only who leads now ends sessions.
            let Some(meta) = self.replicas.meta() else { return };
            if meta.raft.read_index().await.is_err() || meta.raft.leadership().term != term {
                return;
            }
            tracing::info!(?expired, "closing sessions whose leases expired or were given up");
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        if let Err(error) = self.end_sessions(expired, deadline).await {
            tracing::warn!(%error, "cannot remove expired sessions; retrying");
        }
    }

    /// Ends `expired`, and every session that the meta group says is ending: no shard takes a push of one when this has
    /// returned.
    ///
    /// # Errors
    /// UNAVAILABLE, naming the group: some shards know, and all are told again when this is called again.
    pub(super) async fn end_sessions(
        &self,
        mut expired: Vec<u64>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let _one_at_a_time = self.ending_sessions.lock().await;
        let state = self.view.meta_state();
        expired.extend(state.sessions.iter().filter(|s| s.ending).map(|s| s.session));
        if expired.is_empty() {
            return Ok(());
        }
        let live = state.sessions.iter().map(|s| s.session).filter(|s| !expired.contains(s)).collect();
        // The shards first: a session is forgotten by the meta group only when no shard can take its pushes.
        let entry = ShardCommand::Sessions { floor: state.next_session, live };
        let shards = serving(&state);
        let told = shards.map(|shard| self.proposer.propose_to_shard(shard.group, &entry, deadline));
        futures_util::future::try_join_all(told).await?;
        let expire = Command::ExpireSessions(ExpireSessions { sessions: expired });
        self.proposer.propose_meta(expire, deadline).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(60);

    #[test]
    fn what_ended_is_not_remembered() {
        let leases = Leases::default();
        for session in 0..1000 {
            leases.renew(3, session, false);
        }
        assert!(leases.expired(3, 990..1000, LEASE).is_empty());
        assert_eq!(leases.heard.lock().1.len(), 10);
        assert!(leases.expired(3, std::iter::empty(), LEASE).is_empty());
        assert!(leases.heard.lock().1.is_empty());
    }

    #[test]
    fn a_session_ends_when_it_was_not_heard_of_in_this_term() {
        let leases = Leases::default();
        leases.renew(3, 7, false);
        assert!(leases.expired(3, [7, 8].into_iter(), LEASE).is_empty(), "8 is heard of now");
        std::thread::sleep(Duration::from_millis(2));
        leases.renew(3, 8, false);
        assert_eq!(leases.expired(3, [7, 8].into_iter(), Duration::from_millis(1)).first(), Some(&7));
        assert!(leases.expired(4, [7, 8].into_iter(), Duration::ZERO).is_empty(), "a new term knows nobody");
    }
}
