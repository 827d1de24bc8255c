//! Proposing to a group wherever it is led: here, or on another node.
//!
//! Used for what is rare (schema changes, scrubs, meta commands). Pushes are never forwarded: clients find the leader.
//!
//! Invariant: only commands that may be applied twice without harm are proposed here, because a try whose outcome is
//! unknown is tried again.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::attempts::needs_attempt;
use evershard_meta::identity;
use evershard_meta::state::META_GROUP;
use evershard_model::CommandOutcome;
use evershard_process::random_id;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    AttemptedCommand, ErrorKind, IdentifiedCommand, MetaCommand, MetaOutcome, PlacementCommand,
    ProposeRequest,
};
use evershard_storage::mutants::Mutant;
use prost::Message;

use super::attempt::{current_attempt, next_attempt};
use super::call_leader;
use crate::error::RequestError;
use crate::peer::PeerClients;
use crate::replica::{IdentityStore, MetaView, Replicas};

const PAUSE: Duration = Duration::from_millis(25);
/// For the answer of a group that this node leads.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Proposes commands to any group, through its leader.
#[derive(new)]
pub struct Proposer {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    /// Names this process in the meta group's ancestry.
    #[new(value = "random_id()")]
    history: u64,
}

impl Proposer {
    /// Proposes to `group` through its leader, trying again until `deadline`.
    ///
    /// # Errors
    /// UNAVAILABLE when no leader took it in time, naming the last reason.
    pub async fn propose(
        &self,
        group: u64,
        command: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, RequestError> {
        self.propose_anew(group, || command.clone(), deadline).await
    }

    /// As [`Proposer::propose`], with a new command for each attempt.
    async fn propose_anew(
        &self,
        group: u64,
        command: impl Fn() -> Bytes,
        deadline: Instant,
    ) -> Result<Bytes, RequestError> {
        let mut in_turn = self.view.replicas_in_turn(group);
        // A group that this node does not know yet has no address, and is tried again.
        let guess = || Some(self.view.leader_address(group).or_else(&mut in_turn).unwrap_or_default());
        let call = |address| self.propose_once(group, command(), address);
        match call_leader(group, PAUSE, guess, call, || Instant::now() + PAUSE >= deadline).await {
            Err(last) if last.kind().is_transient() => {
                let what = format!("timed out proposing a command to group {group}; last error: {last}");
                Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
            }
            result => result,
        }
    }

    async fn propose_once(&self, group: u64, command: Bytes, address: String) -> Result<Bytes, RequestError> {
        let leads = self.replicas.raft(group).is_some_and(|raft| raft.leadership().is_self);
        if leads || address == self.config.advertise {
            return self.propose_here(group, command).await;
        }
        if address.is_empty() {
            return Err(RequestError::not_leader(group, None));
        }
        let request = ProposeRequest { cluster_id: self.identity.cluster_id(), group, command };
        let mut client = self.peers.node(&address)?;
        match client.propose(request).await {
            Ok(reply) => Ok(reply.into_inner().answer),
            Err(status) => Err(RequestError::from_status(&status)),
        }
    }

    /// Proposes to a group that this node leads.
    ///
    /// # Errors
    /// NOT_LEADER with a hint, or what the group said.
    pub async fn propose_here(&self, group: u64, command: Bytes) -> Result<Bytes, RequestError> {
        self.submit_here(group, command)?.await
    }

    /// As [`Proposer::propose_here`], but the command is queued before this returns.
    pub fn submit_here(
        &self,
        group: u64,
        command: Bytes,
    ) -> Result<impl Future<Output = Result<Bytes, RequestError>> + use<>, RequestError> {
        let raft = self.replicas.raft(group).ok_or_else(|| {
            let what = format!("group {group} is not on node {}", self.config.node_id);
            RequestError::new(ErrorKind::UnknownGroup, what).in_group(group).retry_soon()
        })?;
        let refused = move |e| RequestError::from_propose(group, &e);
        let answer = raft.propose(command).map_err(refused)?;
        // A command taken in just before the quorum was lost waits for it without end; it may come to pass after all.
        Ok(async move {
            match tokio::time::timeout(ANSWER_WITHIN, answer).await {
                Ok(answer) => answer.map_err(refused),
                Err(_) => {
                    let what = format!("group {group} did not commit the command within {ANSWER_WITHIN:?}");
                    Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
                }
            }
        })
    }

    /// Proposes a command other than a push to a shard, and reads what became of it.
    ///
    /// # Errors
    /// CONFLICT, INVALID or INTERNAL when the shard refused it, UNAVAILABLE when it took none in time.
    pub async fn propose_to_shard(
        &self,
        group: u64,
        command: &ShardCommand,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let answer = self.propose(group, command.encode(), deadline).await?;
        let refused = |kind, what: String| Err(RequestError::new(kind, what).in_group(group));
        match CommandOutcome::decode(&answer) {
            Ok(CommandOutcome::Done | CommandOutcome::Filled { .. }) => Ok(()),
            Ok(CommandOutcome::Conflict { table }) => refused(
                ErrorKind::Conflict,
                format!("group {group} has table {table} with another definition"),
            ),
            Ok(CommandOutcome::Dropped { table }) => {
                refused(ErrorKind::UnknownTable, format!("table {table} was dropped in group {group}"))
            }
            Ok(CommandOutcome::Invalid { table }) => {
                refused(ErrorKind::Invalid, format!("group {group} rejected the definition of table {table}"))
            }
            Ok(CommandOutcome::Malformed | CommandOutcome::OutOfOrder) => {
                refused(ErrorKind::Internal, format!("group {group} could not read a command of this node"))
            }
            Ok(CommandOutcome::CutTooOld) => refused(
                ErrorKind::Conflict,
                format!(
                    "group {group} no longer tracks all changes since the previous checkpoint: a full \
                     checkpoint is needed"
                ),
            ),
            Ok(CommandOutcome::Closed) => Err(RequestError::new(
                ErrorKind::Unavailable,
                format!(
                    "group {group} refused the command during a restore or split: it is sealed, frozen or \
                     already serving"
                ),
            )
            .in_group(group)
            .retry_soon()),
            Err(error) => {
                refused(ErrorKind::Internal, format!("cannot decode the reply of group {group}: {error}"))
            }
        }
    }

    /// Proposes a change of the placement.
    pub async fn change_placement(&self, change: Change, deadline: Instant) -> Result<(), RequestError> {
        self.propose_meta(Command::Placement(PlacementCommand { change: Some(change) }), deadline)
            .await
            .map(drop)
    }

    /// Records the attempt that this task serves, so that the call's earlier attempts have no effect any more. For calls that
    /// may take effect, or succeed, without a meta command.
    ///
    /// # Errors
    /// UNAVAILABLE if a later attempt came first, or at the deadline.
    pub async fn admit_attempt(&self, deadline: Instant) -> Result<(), RequestError> {
        if current_attempt().is_none() || !needs_attempt(None, self.view.meta_state().cluster_version) {
            return Ok(());
        }
        self.log_meta(None, deadline).await.map(drop)
    }

    /// Proposes a meta command and gives its outcome.
    ///
    /// # Errors
    /// CONFLICT or INVALID when it was refused, UNAVAILABLE when the meta group took none in time.
    pub async fn propose_meta(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<MetaOutcome, RequestError> {
        self.log_meta(Some(command), deadline).await
    }

    /// Adds the random numbers that [`identity`] needs.
    pub fn identify(&self, command: MetaCommand) -> Command {
        let (history, random, command) = (self.history, random_id(), Some(Box::new(command)));
        Command::Identified(Box::new(IdentifiedCommand { history, random, command }))
    }

    async fn log_meta(
        &self,
        command: Option<Command>,
        deadline: Instant,
    ) -> Result<MetaOutcome, RequestError> {
        let version = self.view.meta_state().cluster_version;
        let is_numbered = needs_attempt(command.as_ref(), version);
        let is_identified =
            command.as_ref().is_some_and(identity::creates) && !Mutant::AnyClusterAnswers.is_on();
        let command = MetaCommand { command };
        let encode = || {
            let mut logged = Cow::Borrowed(&command);
            if let attempt @ Some(_) = is_numbered.then(next_attempt).flatten() {
                let command = command.command.is_some().then(|| Box::new(command.clone()));
                logged = Cow::Owned(MetaCommand {
                    command: Some(Command::Attempted(Box::new(AttemptedCommand { attempt, command }))),
                });
            }
            if is_identified {
                logged = Cow::Owned(MetaCommand { command: Some(self.identify(logged.into_owned())) });
            }
            logged.encode_to_vec().into()
        };
        let answer = self.propose_anew(META_GROUP, encode, deadline).await?;
        let outcome = MetaOutcome::decode(answer).map_err(|e| {
            RequestError::new(ErrorKind::Internal, format!("cannot decode the meta group's reply: {e}"))
        })?;
        accepted(outcome)
    }
}

/// Turns a refusal of the meta group into an error.
pub fn accepted(outcome: MetaOutcome) -> Result<MetaOutcome, RequestError> {
    if outcome.error.is_empty() {
        return Ok(outcome);
    }
    let named = i32::try_from(outcome.kind).ok().and_then(|kind| ErrorKind::try_from(kind).ok());
    let kind = match named {
        _ if outcome.conflict => ErrorKind::Conflict,
        None | Some(ErrorKind::Unspecified) => ErrorKind::Invalid,
        Some(kind) => kind,
    };
    Err(RequestError::new(kind, outcome.error))
}
