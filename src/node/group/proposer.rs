//! Proposing to a group wherever it is led: here, or on another node.
//!
//! Used for what is rare (schema changes, scrubs, meta commands). Pushes are never forwarded: clients find the leader.
//!
//! Invariant: only commands that may be applied twice without harm are proposed here, because a try whose outcome is
//! unknown is tried again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{ErrorKind, MetaCommand, MetaOutcome, PlacementCommand, ProposeRequest};
use prost::Message;

use crate::config::ServerConfig;
use crate::error::RequestError;
use crate::meta::state::META_GROUP;
use crate::model::CommandOutcome;
use crate::node::peer::PeerClients;
use crate::node::replica::{IdentityStore, MetaView, Replicas};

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
        let mut hint: Option<String> = None;
        let mut next = 0;
        loop {
            let last = match self.propose_once(group, &command, hint.take(), &mut next).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if !matches!(
                last.kind(),
                ErrorKind::NotLeader
                    | ErrorKind::Unavailable
                    | ErrorKind::UnknownGroup
                    | ErrorKind::Exhausted
            ) {
                return Err(last);
            }
            if Instant::now() + PAUSE >= deadline {
                let what = format!("timed out proposing a command to group {group}; last error: {last}");
                return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
            }
            hint = Some(last.0.leader_address).filter(|address| !address.is_empty());
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn propose_once(
        &self,
        group: u64,
        command: &Bytes,
        hint: Option<String>,
        next: &mut usize,
    ) -> Result<Bytes, RequestError> {
        let local = self.replicas.raft(group);
        if let Some(raft) = &local
            && raft.leadership().is_self
        {
            return self.propose_here(group, command.clone()).await;
        }
        let known = hint.or_else(|| self.view.leader_address(group));
        let address = known.or_else(|| {
            // Nobody known: the replicas in turn.
            let others = self.view.addresses_of_group(group);
            *next += 1;
            others.get((*next - 1) % others.len().max(1)).cloned()
        });
        let Some(address) = address else {
            return Err(RequestError::not_leader(group, None));
        };
        if address == self.config.advertise {
            return self.propose_here(group, command.clone()).await;
        }
        let request =
            ProposeRequest { cluster_id: self.identity.cluster_id(), group, command: command.clone() };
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
        let raft = self.replicas.raft(group).ok_or_else(|| {
            let what = format!("group {group} is not on node {}", self.config.node_id);
            RequestError::new(ErrorKind::UnknownGroup, what).in_group(group).retry_soon()
        })?;
        let refused = |e| RequestError::from_propose(group, &e);
        // A command taken in just before the quorum was lost waits for it without end; it may come to pass after all.
        match tokio::time::timeout(ANSWER_WITHIN, raft.propose(command).map_err(refused)?).await {
            Ok(answer) => answer.map_err(refused),
            Err(_) => {
                let what = format!("group {group} did not commit the command within {ANSWER_WITHIN:?}");
                Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
            }
        }
    }

    /// Proposes a command other than a push to a shard, and reads what became of it.
    ///
    /// # Errors
    /// CONFLICT, INVALID or INTERNAL when the shard refused it, UNAVAILABLE when it took none in time.
    pub(crate) async fn propose_to_shard(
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
    pub(crate) async fn change_placement(
        &self,
        change: Change,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.propose_meta(Command::Placement(PlacementCommand { change: Some(change) }), deadline)
            .await
            .map(drop)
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
        let bytes = MetaCommand { command: Some(command) }.encode_to_vec();
        let answer = self.propose(META_GROUP, bytes.into(), deadline).await?;
        let outcome = MetaOutcome::decode(answer).map_err(|e| {
            RequestError::new(ErrorKind::Internal, format!("cannot decode the meta group's reply: {e}"))
        })?;
        accepted(outcome)
    }
}

/// Turns a refusal of the meta group into an error.
pub(crate) fn accepted(outcome: MetaOutcome) -> Result<MetaOutcome, RequestError> {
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
