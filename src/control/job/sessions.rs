//! Sessions: the meta group numbers them, its leader holds their leases, and the shards are told when they end.
//!
//! Invariant: a session that ended is told to the shards as (floor, live). So it can never read as a new one, whose retried
//! pushes would be applied again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ErrorKind, ExpireSessions, MetaState, OpenMetaSession, OpenSessionRequest, RenewSessionRequest,
};

use super::leases::Leases;

/// Opens, renews and ends sessions.
#[derive(new)]
pub struct Sessions {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    leases: Arc<Leases>,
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
        OpenSessionRequest { nonce, worker, is_late }: OpenSessionRequest,
        follows_splits: bool,
        scope: &Scope,
    ) -> Result<u64, RequestError> {
        self.view.require_cluster()?;
        if nonce.len() != 16 {
            let what = format!("a session's nonce has 16 bytes, not {}", nonce.len());
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let namespace = if scope.is_default() { String::new() } else { scope.to_string() };
        let open =
            Command::OpenSession(OpenMetaSession { nonce, worker, follows_splits, namespace, is_late });
        let outcome = self.proposer.propose_meta(open, Instant::now() + Duration::from_secs(10)).await?;
        Ok(outcome.session)
    }

    /// Renews a session's lease, on the meta leader.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; SESSION_EXPIRED when it ended.
    pub(crate) fn renew_session_here(&self, request: RenewSessionRequest) -> Result<(), RequestError> {
        let RenewSessionRequest { session, close } = request;
        // A leader that was cut off would take a renewal that the next one never learns of.
        self.view.leading_meta()?;
        if self.view.meta_state().sessions.numbered(session).is_none_or(|s| s.ending) {
            let what =
                format!("session {session} has ended: the outcome of its unacknowledged pushes is unknown");
            return Err(RequestError::new(ErrorKind::SessionExpired, what));
        }
        if close {
            self.leases.sessions.release(session);
        } else {
            self.leases.sessions.renew(session);
        }
        Ok(())
    }

    /// Ends what was not heard of for the lease. Done by the meta leader's agent.
    pub(super) async fn expire_sessions(&self) {
        let lease = Duration::from_secs(u64::from(self.config.session_lease_seconds));
        let sessions = |state: &MetaState| state.sessions.iter().map(|it| (it.session, lease)).collect();
        let expired = self.leases.expired(&self.leases.sessions, sessions).await;
        if !expired.is_empty() {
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
