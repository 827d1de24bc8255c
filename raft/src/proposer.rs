//! A command's way into the log, and its answer's way back: [`crate::Group::propose`] makes a [`Proposal`] and the [`Answer`] to it,
//! the proposer task hands proposals to openraft one after the other, and the answer comes when the entry was applied here.
//!
//! Invariant: proposals enter the log in the order in which they were queued.
//!
//! Not here: what may be in flight (`budget`), which time a command is given (`leader_clock`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::applier::ApplierState;
use crate::budget::InFlight;
use crate::error::ProposeError;
use crate::group::RaftOf;
use crate::leader_clock::LeaderClock;
use crate::leadership::LeaderWatch;
use crate::reply::Reply;
use crate::state_machine::StateMachine;
use crate::type_config::{Command, Peer, Runtime, Tokio, TypeConfig};

/// The state machine's answer to a proposal, when it was applied here. Dropping it does not take the proposal back.
#[must_use = "the outcome of the proposal"]
pub struct Answer<RT: Runtime = Tokio> {
    receiver: oneshot::Receiver<ClientWriteResult<TypeConfig<RT>>>,
    state: Arc<ApplierState>,
}

impl<RT: Runtime> Future for Answer<RT> {
    type Output = Result<Bytes, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver).poll(cx).map(|received| match received {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(error)) => Err(propose_error(error)),
            Err(_) => Err(stopped(&self.state)),
        })
    }
}

/// A command on its way to openraft.
pub(crate) struct Proposal<RT: Runtime> {
    time_ms: Option<u64>,
    payload: Bytes,
    crc: Option<u32>,
    reply: Reply<ClientWriteResult<TypeConfig<RT>>>,
}

impl<RT: Runtime> Proposal<RT> {
    /// A proposal that holds `held` until its outcome is known, and the answer to it. Without `time_ms` the leader's clock stamps it.
    pub(crate) fn pair(
        time_ms: Option<u64>,
        payload: Bytes,
        crc: Option<u32>,
        held: InFlight,
        state: &Arc<ApplierState>,
    ) -> (Self, Answer<RT>) {
        let (reply, receiver) = Reply::pair(Some(held));
        (Self { time_ms, payload, crc, reply }, Answer { receiver, state: Arc::clone(state) })
    }
}

/// Hands proposals to openraft in order.
pub(crate) async fn run_proposer<RT: Runtime>(
    raft: RaftOf<RT>,
    mut proposals: mpsc::Receiver<Proposal<RT>>,
    (mut clock, leader, state_machine): (LeaderClock<RT>, Arc<LeaderWatch<RT>>, Arc<dyn StateMachine>),
    stop: CancellationToken,
) {
    // Proposals that were queued during the last renewal. If it failed, they fail without another wait.
    let mut waited = 0;
    while let Some(Some(proposal)) = stop.run_until_cancelled(proposals.recv()).await {
        if waited > 0 {
            waited -= 1;
        } else if leader.needs_renewal() {
            // openraft refuses writes without a lease.
            leader.renew().await;
            waited = proposals.len();
        }
        let replicated = leader.is_ready().then(|| state_machine.clock_ms());
        let time_ms = proposal.time_ms.unwrap_or_else(|| clock.now_ms(replicated));
        let command = Command { time_ms, payload: proposal.payload, crc: proposal.crc };
        if raft.client_write_ff(command, Some(proposal.reply)).await.is_err() {
            // openraft is gone; dropping the queue tells everyone who waits.
            return;
        }
    }
}

pub(crate) fn stopped(state: &ApplierState) -> ProposeError {
    match state.halted() {
        Some(reason) => ProposeError::Halted { reason },
        None => ProposeError::Stopped,
    }
}

fn propose_error<RT: Runtime>(error: ClientWriteError<TypeConfig<RT>>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => match (forward.reason, leader_of(&forward)) {
            (ForwardReason::NotLeader, Some(leader)) => ProposeError::NotLeader { leader: Some(leader) },
            _ => ProposeError::Unavailable,
        },
        ClientWriteError::LogEntryDiscarded(forward) => {
            ProposeError::OutcomeUnknown { leader: leader_of(&forward) }
        }
        // Only membership changes get these, and they do not come this way.
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::Unavailable
        }
    }
}

pub(crate) fn leader_of<RT: Runtime>(forward: &ForwardToLeader<TypeConfig<RT>>) -> Option<(u64, Peer)> {
    forward.leader_id.zip(forward.leader_node.clone())
}
