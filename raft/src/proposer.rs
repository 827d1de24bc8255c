//! A command's way into the log, and its answer's way back: [`crate::Group::propose`] makes a [`Proposal`] and the [`Answer`] to it,
//! the proposer task hands proposals to openraft one after the other, and the answer comes when the entry was applied here.
//!
//! A proposal waits in two cases: to share a round with those of other senders, and for a copy that it would outrun.
//!
//! Invariant: proposals enter the log in the order in which they were queued.
//!
//! Not here: what may be in flight (`budget`), which time a command is given (`leader_clock`).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use evershard_storage::log::PayloadFacts;
use futures_util::future::{Either, select};
use openraft::Instant as _;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::applier::ApplierState;
use crate::budget::InFlight;
use crate::error::ProposeError;
use crate::group::RaftOf;
use crate::leader_clock::{Lags, LeaderClock};
use crate::leadership::LeaderWatch;
use crate::reply::Reply;
use crate::state_machine::StateMachine;
use crate::type_config::{Command, Peer, Runtime, Tokio, TypeConfig};

/// A round is full with this much. Its fixed costs no longer matter then.
const ROUND_BYTES: usize = 256 << 10;
const ROUND_WAIT_MAX: Duration = Duration::from_millis(50);
/// Proposals that are looked at to tell a crowd of senders from a few.
const CROWD: usize = 8;
const CROWD_WAIT_FACTOR: u32 = 3;
const CROWD_WAIT_MAX: Duration = Duration::from_millis(200);
/// The longest that a proposal waits for a copy. It is far below the clients' timeouts.
const COPY_WAIT_MAX: Duration = Duration::from_secs(2);
const COPY_POLL: Duration = Duration::from_millis(5);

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
    payload: Bytes,
    facts: PayloadFacts,
    /// Set if it may wait for a round.
    sender: Option<u64>,
    queued_at: RT::Instant,
    reply: Reply<ClientWriteResult<TypeConfig<RT>>>,
}

impl<RT: Runtime> Proposal<RT> {
    /// A proposal that holds `held` until its outcome is known, and the answer to it.
    pub(crate) fn pair(
        payload: Bytes,
        facts: PayloadFacts,
        sender: Option<u64>,
        held: InFlight,
        state: &Arc<ApplierState>,
    ) -> (Self, Answer<RT>) {
        let (reply, receiver) = Reply::pair(Some(held));
        let queued_at = RT::Instant::now();
        (Self { payload, facts, sender, queued_at, reply }, Answer { receiver, state: Arc::clone(state) })
    }
}

/// The last round that openraft was given.
struct Previous {
    sender: Option<u64>,
    answered: oneshot::Receiver<()>,
}

/// The senders of the last few proposals.
#[derive(Default)]
struct Senders(VecDeque<u64>);

impl Senders {
    fn note(&mut self, sender: u64) {
        self.0.truncate(CROWD - 1);
        self.0.push_front(sender);
    }

    /// Whether nearly every proposal comes from another sender.
    fn is_crowd(&self) -> bool {
        let firsts =
            self.0.iter().enumerate().filter(|(at, one)| !self.0.range(..*at).any(|other| other == *one));
        firsts.count() >= CROWD - CROWD / 4
    }
}

/// Adds to `round` what arrives until `end`. Returns false if the round must go before that.
async fn gather<RT: Runtime>(
    round: &mut Vec<Proposal<RT>>,
    proposals: &mut mpsc::Receiver<Proposal<RT>>,
    end: impl Future,
) -> bool {
    let mut end = std::pin::pin!(end);
    let mut bytes: usize = round.iter().map(|proposal| proposal.payload.len()).sum();
    while bytes < ROUND_BYTES && round.last().is_none_or(|last| last.sender.is_some()) {
        let next = std::pin::pin!(proposals.recv());
        let Either::Left((Some(proposal), _)) = select(next, &mut end).await else { return true };
        bytes += proposal.payload.len();
        round.push(proposal);
    }
    false
}

/// Adds to `round` what arrives until the previous round is answered. A lone sender never waits.
async fn fill<RT: Runtime>(
    round: &mut Vec<Proposal<RT>>,
    proposals: &mut mpsc::Receiver<Proposal<RT>>,
    previous: Previous,
) {
    let Some(first) = round.first().filter(|first| first.sender != previous.sender) else { return };
    let until = first.queued_at + ROUND_WAIT_MAX;
    // After the deadline, the round goes as it is.
    let _ = RT::timeout_at(until, gather(round, proposals, previous.answered)).await;
}

/// Gathers the next round of a crowd: while the previous one commits, and for a multiple of that time. Commits take
/// longer on a saturated node, so rounds grow with the load.
async fn gather_crowd<RT: Runtime>(
    round: &mut Vec<Proposal<RT>>,
    proposals: &mut mpsc::Receiver<Proposal<RT>>,
    previous: Previous,
) {
    let sent_at = RT::Instant::now();
    let gathering = async {
        if gather(round, proposals, previous.answered).await {
            let commit = RT::Instant::now() - sent_at;
            gather(round, proposals, RT::sleep(commit * CROWD_WAIT_FACTOR)).await;
        }
    };
    let _ = RT::timeout(CROWD_WAIT_MAX, gathering).await;
}

/// Hands proposals to openraft in order.
pub(crate) async fn run_proposer<RT: Runtime>(
    raft: RaftOf<RT>,
    mut proposals: mpsc::Receiver<Proposal<RT>>,
    (mut clock, leader, state_machine): (LeaderClock<RT>, Arc<LeaderWatch<RT>>, Arc<dyn StateMachine>),
    lags: Arc<Lags>,
    is_copy_outrun: impl Fn() -> bool,
    stop: CancellationToken,
) {
    // Proposals that were queued during the last renewal. If it failed, they fail without another wait.
    let mut waited = 0usize;
    let (mut round, mut previous, mut senders) = (Vec::new(), None::<Previous>, Senders::default());
    while !stop.is_cancelled() {
        if let Some(previous) = previous.take_if(|_| senders.is_crowd()) {
            gather_crowd(&mut round, &mut proposals, previous).await;
        }
        if round.is_empty() {
            let Some(Some(first)) = stop.run_until_cancelled(proposals.recv()).await else { return };
            round.push(first);
        }
        let queued_at = round[0].queued_at;
        while is_copy_outrun() && RT::Instant::now() - queued_at < COPY_WAIT_MAX && !stop.is_cancelled() {
            RT::sleep(COPY_POLL).await;
        }
        if let Some(previous) = previous.take() {
            fill(&mut round, &mut proposals, previous).await;
        }
        round.iter().filter_map(|proposal| proposal.sender).for_each(|sender| senders.note(sender));
        if waited > 0 {
            waited = waited.saturating_sub(round.len());
        } else if leader.needs_renewal() {
            // openraft refuses writes without a lease.
            leader.renew().await;
            waited = proposals.len();
        }
        if let Some(last) = round.last_mut().filter(|last| last.sender.is_some()) {
            previous = Some(Previous { sender: last.sender, answered: last.reply.watch() });
        }
        for proposal in round.drain(..) {
            let replicated = leader.is_ready().then(|| state_machine.clock_ms());
            let time_ms = clock.now_ms(replicated);
            if let Some(term) = replicated.and_then(|_| leader.term_led_now()) {
                lags.note_proposed(term, time_ms);
            }
            let command = Command::with_facts(time_ms, proposal.payload, proposal.facts);
            if raft.client_write_ff(command, Some(proposal.reply)).await.is_err() {
                // openraft is gone; dropping the queue tells everyone who waits.
                return;
            }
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

#[cfg(test)]
mod tests {
    use evershard_test_runtime::SimRuntime;
    use openraft::AsyncRuntime;

    use super::*;
    use crate::budget::Budget;

    type Sent = (Option<u64>, usize);

    /// Sender 1's round is answered after `answer_ms`. Returns the proposals of the next round, and how long it waited.
    fn next_round(sent: &'static [Sent], answer_ms: u64) -> (usize, u128) {
        round_of(sent, answer_ms, false)
    }

    fn round_of(sent: &'static [Sent], answer_ms: u64, is_crowd: bool) -> (usize, u128) {
        SimRuntime::with_seed(1).block_on(async move {
            let (budget, state) = (Budget::new(u64::MAX, 100), Arc::default());
            let (queue, mut proposals) = mpsc::channel(100);
            for (sender, bytes) in sent {
                let (payload, held) = (Bytes::from(vec![0; *bytes]), budget.take(0).unwrap());
                let (proposal, _) =
                    Proposal::<SimRuntime>::pair(payload, PayloadFacts::default(), *sender, held, &state);
                assert!(queue.try_send(proposal).is_ok());
            }
            let (answer, answered) = oneshot::channel::<()>();
            let _answering = SimRuntime::spawn(async move {
                SimRuntime::sleep(Duration::from_millis(answer_ms)).await;
                drop(answer);
            });
            let mut round = vec![proposals.recv().await.unwrap()];
            let previous = Previous { sender: Some(1), answered };
            if is_crowd {
                gather_crowd(&mut round, &mut proposals, previous).await;
            } else {
                fill(&mut round, &mut proposals, previous).await;
            }
            (round.len(), round[0].queued_at.elapsed().as_millis())
        })
    }

    #[test]
    fn other_senders_share_the_next_round() {
        assert_eq!(next_round(&[(Some(2), 10), (Some(3), 10), (Some(1), 10)], 7), (3, 7));
        assert_eq!(next_round(&[(Some(2), 10)], 60_000), (1, ROUND_WAIT_MAX.as_millis()));
    }

    #[test]
    fn a_crowd_waits_in_proportion_to_the_commit_time() {
        assert_eq!(round_of(&[(Some(2), 10), (Some(3), 10)], 7, true), (2, 28));
        assert_eq!(round_of(&[(Some(2), 10)], 100, true), (1, CROWD_WAIT_MAX.as_millis()));
        assert_eq!(round_of(&[(Some(2), 10), (None, 10)], 7, true), (2, 0));
        assert_eq!(round_of(&[(Some(2), ROUND_BYTES)], 7, true), (1, 0));
    }

    #[test]
    fn five_senders_are_no_crowd() {
        let is_crowd = |count: u64| {
            let mut senders = Senders::default();
            (0..100).for_each(|turn| senders.note(turn % count));
            senders.is_crowd()
        };
        assert_eq!([1, 5, 6, 32].map(is_crowd), [false, false, true, true]);
    }

    #[test]
    fn a_lone_sender_a_full_round_and_other_commands_do_not_wait() {
        assert_eq!(next_round(&[(Some(1), 10), (Some(1), 10)], 7), (1, 0));
        assert_eq!(next_round(&[(Some(2), 10), (Some(3), ROUND_BYTES), (Some(4), 10)], 7), (2, 0));
        assert_eq!(next_round(&[(Some(2), 10), (None, 10)], 7), (2, 0));
        assert_eq!(next_round(&[(None, 10)], 7), (1, 0));
    }
}
