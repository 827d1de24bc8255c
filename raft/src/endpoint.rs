//! A replica's receiving side: what it answers to the frames of its peers.
//!
//! Invariants:
//! - a received snapshot is given to openraft with the mark that was sent;
//! - on a full disk entries are refused before openraft has them, which would take them for kept: votes and heartbeats go
//!   on, and nothing piles up in memory. So are commands while too many are yet to be applied.
//!
//! Not here: order and pipelining of appends (`transport::router`), deciding anything (openraft).

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use evershard_storage::log::GroupLog;
use openraft::errors::Fatal;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::Snapshot;
use openraft::{Instant as _, Raft};
use parking_lot::Mutex;

use crate::activity::Activity;
use crate::applier::{Applier, ApplierState, SnapshotData, meta_of};
use crate::cursor::DecodeError;
use crate::executor::{self, ApplyExecutor};
use crate::leader_clock::Lags;
use crate::options::{LEARNER_UNAPPLIED_BYTES_MAX, UNAPPLIED_MAX};
use crate::snapshot::installer::{Installer, ReceiveError};
use crate::snapshot::message::{self, Begin, Begun, Chunk, Finish, Forget};
use crate::state_machine::StateMachine;
use crate::transport::{FrameKind, Refusal, codec};
use crate::type_config::{LogId, Payload, Runtime, TypeConfig, Vote};

/// See the module.
pub(crate) struct Endpoint<RT: Runtime> {
    group: u64,
    replica: u64,
    raft: Raft<TypeConfig<RT>, Applier<RT>>,
    state: Arc<ApplierState>,
    /// A connection may hold this endpoint long after its group was closed, and the state is to be opened anew then, or removed.
    state_machine: Weak<dyn StateMachine>,
    installer: Arc<Installer>,
    executor: Arc<dyn ApplyExecutor>,
    log: GroupLog,
    activity: Arc<Activity>,
    lags: Arc<Lags>,
    /// When pings last stopped showing a leader.
    leaderless_at: Mutex<RT::Instant>,
    /// When a leader last sent it anything, or it was opened.
    led_at: Mutex<RT::Instant>,
}

impl<RT: Runtime> Endpoint<RT> {
    pub(crate) fn new(
        (group, replica): (u64, u64),
        raft: Raft<TypeConfig<RT>, Applier<RT>>,
        (state, activity, lags): (Arc<ApplierState>, Arc<Activity>, Arc<Lags>),
        state_machine: Weak<dyn StateMachine>,
        installer: Arc<Installer>,
        executor: Arc<dyn ApplyExecutor>,
        log: GroupLog,
    ) -> Self {
        Self {
            group,
            replica,
            raft,
            state,
            state_machine,
            installer,
            executor,
            log,
            activity,
            lags,
            leaderless_at: Mutex::new(RT::Instant::now()),
            led_at: Mutex::new(RT::Instant::now()),
        }
    }

    pub(crate) fn group(&self) -> u64 {
        self.group
    }

    pub(crate) fn replica(&self) -> u64 {
        self.replica
    }

    pub(crate) fn raft(&self) -> &Raft<TypeConfig<RT>, Applier<RT>> {
        &self.raft
    }

    /// For how long at the most somebody waits for an answer to a heartbeat, or to a request for a vote.
    pub(crate) fn asked_within(&self) -> Duration {
        Duration::from_millis(self.raft.config().election_timeout_max)
    }

    /// A leader has sent it something, or it leads.
    pub(crate) fn note_leader(&self) {
        *self.led_at.lock() = RT::Instant::now();
        self.activity.signal(|a| &a.was_contacted, true);
    }

    pub(crate) fn may_sleep(&self) -> bool {
        self.activity.may_sleep.get()
    }

    pub(crate) fn contacted_at(&self) -> RT::Instant {
        *self.led_at.lock()
    }

    pub(crate) fn note_leaderless(&self) {
        *self.leaderless_at.lock() = RT::Instant::now();
    }

    /// Time since a message or a ping last showed a leader.
    pub(crate) fn unled_for(&self) -> Duration {
        if self.activity.is_led.get() {
            return Duration::ZERO;
        }
        self.contacted_at().max(*self.leaderless_at.lock()).elapsed()
    }

    /// Whether the log takes these entries now, and the state machine what they say.
    pub(crate) fn has_room(&self, request: &AppendEntriesRequest<TypeConfig<RT>>) -> bool {
        let is_command = |payload: &Payload| matches!(payload, Payload::Normal(_));
        let is_essential = !request.entries.iter().any(|entry| is_command(&entry.payload));
        let has_memory = || self.state_machine.upgrade().is_none_or(|machine| machine.has_room());
        let can_apply = || !self.lags_in_apply() && has_memory();
        request.entries.is_empty()
            || (self.log.has_room(codec::append_bytes(request) as u64, is_essential)
                && (is_essential || can_apply()))
    }

    /// Whether too many entries are committed here and yet to be applied.
    fn lags_in_apply(&self) -> bool {
        let (is_learner, applied, committed) = {
            let metrics = self.raft.metrics();
            let metrics = openraft::async_runtime::watch::WatchReceiver::borrow_watched(&metrics);
            let index = |last: &Option<LogId>| last.as_ref().map_or(0, |last| last.index());
            (metrics.state.is_learner(), index(&metrics.last_applied), index(&metrics.local_committed))
        };
        let bytes = || self.log.bytes_since(applied).saturating_sub(self.log.bytes_since(committed));
        committed.saturating_sub(applied) >= UNAPPLIED_MAX
            || (is_learner && bytes() >= LEARNER_UNAPPLIED_BYTES_MAX)
    }

    /// Answers one frame. Appends that come this way (heartbeats) are not pipelined.
    pub(crate) async fn answer(&self, kind: FrameKind, body: Bytes) -> Result<Bytes, Refusal> {
        match kind {
            FrameKind::Append => self.append(body).await,
            FrameKind::Vote => {
                let request = codec::decode_vote::<RT>(body, self.vote()).map_err(unreadable)?;
                let reply = self.raft.vote(request).await.map_err(|error| self.stopped(&error))?;
                Ok(codec::encode_vote_reply::<RT>(&reply))
            }
            FrameKind::PreVote => {
                let request = codec::decode_vote::<RT>(body, self.vote()).map_err(unreadable)?;
                let mut reply = self.raft.pre_vote(request).await.map_err(|error| self.stopped(&error))?;
                // A sleeping group has no lease that would make openraft refuse.
                reply.vote_granted &= !self.activity.is_led.get();
                Ok(codec::encode_vote_reply::<RT>(&reply))
            }
            FrameKind::TransferLeader => {
                let request = codec::decode_transfer::<RT>(body).map_err(unreadable)?;
                if let Err(reason) =
                    self.raft.handle_transfer_leader(request).await.map_err(|error| self.stopped(&error))?
                {
                    tracing::info!(
                        group = self.group, replica = self.replica, %reason,
                        "cannot accept the leadership transfer"
                    );
                }
                Ok(codec::encode_done())
            }
            FrameKind::SnapshotBegin => {
                let begin = Begin::decode(body).map_err(unreadable)?;
                if self.vote() > begin.vote {
                    return Err(Refusal::Snapshot("the sender no longer leads".to_owned()));
                }
                if let Some(vote) = self.vote_if_applied(&begin) {
                    return Ok(Begun::Unneeded(vote).encode());
                }
                let kept = self.receive(move |installer| installer.begin(begin)).await?;
                self.tell_of_snapshot();
                Ok(Begun::Send(kept).encode())
            }
            FrameKind::SnapshotChunk => {
                let chunk = Chunk::decode(body).map_err(unreadable)?;
                self.receive(move |installer| installer.chunk(&chunk)).await?;
                self.tell_of_snapshot();
                Ok(codec::encode_done())
            }
            FrameKind::SnapshotForget => {
                let forget = Forget::decode(body).map_err(unreadable)?;
                self.receive(move |installer| installer.forget(&forget)).await?;
                Ok(codec::encode_done())
            }
            FrameKind::SnapshotFinish => self.install(Finish::decode(body).map_err(unreadable)?).await,
            FrameKind::SnapshotAbort => {
                let transfer = message::decode_abort(body).map_err(unreadable)?;
                self.receive(move |installer| {
                    installer.abort(transfer);
                    Ok(())
                })
                .await?;
                Ok(codec::encode_done())
            }
            FrameKind::Ping | FrameKind::Call | FrameKind::Reply | FrameKind::Refused => {
                Err(Refusal::Unreadable("unexpected frame kind for a replica".to_owned()))
            }
        }
    }

    async fn append(&self, body: Bytes) -> Result<Bytes, Refusal> {
        let request = codec::decode_append::<RT>(body).map_err(unreadable)?;
        if !self.has_room(&request) {
            return Err(Refusal::NoRoom);
        }
        if let Some(entry) = request.entries.last().filter(|entry| Some(entry.log_id) > request.leader_commit)
            && let Payload::Normal(command) = &entry.payload
            && command.time_ms > 0
            && *entry.log_id.committed_leader_id() == request.vote.leader_id
        {
            self.lags.note_received(request.vote.leader_id.term, command.time_ms);
        }
        let reply = self.raft.append_entries(request).await.map_err(|error| self.stopped(&error))?;
        Ok(codec::encode_append_reply::<RT>(&reply))
    }

    fn vote(&self) -> Vote {
        openraft::async_runtime::watch::WatchReceiver::borrow_watched(&self.raft.server_metrics()).vote
    }

    /// This replica's vote, when it has applied everything that the snapshot holds: an answer was lost on the way.
    fn vote_if_applied(&self, begin: &Begin) -> Option<Vote> {
        let metrics = self.raft.metrics();
        let metrics = openraft::async_runtime::watch::WatchReceiver::borrow_watched(&metrics);
        let applied = metrics.last_applied.as_ref()?.index();
        (begin.mark.position?.index <= applied).then_some(metrics.vote)
    }

    /// A part of one has come.
    fn tell_of_snapshot(&self) {
        if let Some(state_machine) = self.state_machine.upgrade() {
            state_machine.snapshot_arrives();
        }
    }

    async fn install(&self, finish: Finish) -> Result<Bytes, Refusal> {
        let vote = finish.vote;
        let state_machine = self.state_machine.upgrade().ok_or(Refusal::Absent)?;
        let verify = move |installer: &Installer| {
            let received = installer.finish(&finish)?;
            state_machine.verify_snapshot(received.directory())?;
            Ok(received)
        };
        let received = self.receive(verify).await?;
        let meta = meta_of(received.mark()).map_err(|error| Refusal::Snapshot(error.to_string()))?;
        // openraft takes both for granted.
        match &meta.last_log_id {
            None => return Err(Refusal::Snapshot("the snapshot has no last log id".to_owned())),
            Some(last) if *last.committed_leader_id() > vote.leader_id => {
                return Err(Refusal::Snapshot(
                    "the snapshot's last entry is from a later leader than its sender".to_owned(),
                ));
            }
            Some(_) => {}
        }
        tracing::info!(group = self.group, replica = self.replica, %meta, "installing a snapshot");
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(received) };
        let reply =
            self.raft.install_full_snapshot(vote, snapshot).await.map_err(|error| self.stopped_by(&error))?;
        self.installer.count_installed();
        Ok(message::encode_finished(&reply.vote))
    }

    /// Runs file work of the installer on a blocking thread.
    async fn receive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Installer) -> Result<T, ReceiveError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let installer = Arc::clone(&self.installer);
        match executor::file(&*self.executor, move || work(&installer)).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error)) => Err(error.into_refusal()),
            Err(error) => Err(Refusal::Snapshot(error.to_string())),
        }
    }

    fn stopped(&self, error: &impl std::fmt::Display) -> Refusal {
        Refusal::Stopped(self.state.halted().unwrap_or_else(|| error.to_string()))
    }

    fn stopped_by(&self, error: &Fatal<TypeConfig<RT>>) -> Refusal {
        self.stopped(error)
    }
}

fn unreadable(error: DecodeError) -> Refusal {
    Refusal::Unreadable(error.to_string())
}
