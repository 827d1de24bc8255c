//! One lane a group: numbers push messages, keeps the unacknowledged ones in order, and sends them until they are settled.
//!
//! `lane.rs` is the lane itself; `message.rs` what travels in it; `verdict.rs` what answers mean; this file the lanes of a
//! client.
//!
//! Lanes never overlap in keys, which keeps each key's order across a split: a split group's lane starts the lanes of its
//! successors, and no other lane starts until it has.
//!
//! Not here: making messages out of a batch (`push`), streams (`node_channel`).

mod forward;
mod lane;
mod message;
mod verdict;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use message::{InFlight, MessageContent, ParkedPush, ReadBack, Settled, Submission, Unsent};

use crate::ClientOptions;
use crate::node_channel::NodeChannels;
use crate::routing_cache::{RoutingCache, Successors};
use crate::session::Sessions;
use crate::stats::Stats;
use forward::Forwarded;

/// What all lanes share.
#[derive(Debug)]
pub(crate) struct LaneContext {
    pub(crate) options: ClientOptions,
    pub(crate) routing: Arc<RoutingCache>,
    pub(crate) channels: Arc<NodeChannels>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) stats: Arc<Stats>,
    tasks: TaskTracker,
    stop: CancellationToken,
    lanes: Mutex<Lanes>,
    handed_over: Notify,
}

#[derive(Debug, Default)]
struct Lanes {
    open: HashMap<u64, mpsc::Sender<Submission>>,
    /// Groups that were replaced. If an unsafe recovery brings one back, its numbers need a new session.
    retired: HashSet<u64>,
}

/// Where a submission goes next.
enum Route {
    Lane(mpsc::Sender<Submission>),
    Split(Successors),
}

impl LaneContext {
    async fn route(self: &Arc<Self>, group: u64) -> Route {
        let splits = &self.routing.splits;
        loop {
            let handed_over = self.handed_over.notified();
            {
                let mut lanes = self.lanes.lock();
                if let Some(lane) = lanes.open.get(&group) {
                    return Route::Lane(lane.clone());
                }
                if let Some(successors) = splits.successors(group) {
                    return Route::Split(successors);
                }
                if self.stop.is_cancelled() || !lanes.open.keys().any(|other| splits.contains(*other)) {
                    self.note_restore(&mut lanes);
                    return Route::Lane(self.start_lane(&mut lanes, group, VecDeque::new()));
                }
            }
            self.stop.run_until_cancelled(handed_over).await;
        }
    }

    /// A push that is resent under an ended session has an unknown outcome, so restored groups must not inherit one.
    fn note_restore(&self, lanes: &mut Lanes) {
        for group in lanes.open.keys().filter(|group| self.routing.is_gone(**group)) {
            if lanes.retired.insert(*group) {
                self.sessions.doubt_shared();
            }
        }
    }

    fn start_lane(
        self: &Arc<Self>,
        lanes: &mut Lanes,
        group: u64,
        waiting: VecDeque<Submission>,
    ) -> mpsc::Sender<Submission> {
        // The lane takes at once what it is given: bytes are bounded before.
        let (sender, submissions) = mpsc::channel(1);
        let lane = lane::Lane::new(group, self.clone(), submissions, waiting, lanes.retired.contains(&group));
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(lane.run()));
        lanes.open.insert(group, sender.clone());
        sender
    }

    /// Replaces a split group's lane by those of its successors, which begin with `forwarded` and what is still queued.
    fn replace_lane(
        self: &Arc<Self>,
        group: u64,
        queued: &mut mpsc::Receiver<Submission>,
        successors: &Successors,
        mut forwarded: Forwarded,
    ) {
        let mut lanes = self.lanes.lock();
        lanes.open.remove(&group);
        lanes.retired.insert(group);
        while let Ok(submission) = queued.try_recv() {
            submission.forward(successors, &mut forwarded);
        }
        queued.close();
        let mut waiting: HashMap<u64, VecDeque<Submission>> = HashMap::new();
        for (successor, piece) in forwarded {
            waiting.entry(successor).or_default().push_back(piece);
        }
        for (successor, pieces) in waiting {
            self.start_lane(&mut lanes, successor, pieces);
        }
        self.handed_over.notify_waiters();
    }
}

/// The lanes of a client, made as they are needed.
#[derive(Debug)]
pub(crate) struct PushLanes {
    context: Arc<LaneContext>,
    submitted: AtomicU64,
}

impl PushLanes {
    pub(crate) fn new(
        options: ClientOptions,
        routing: Arc<RoutingCache>,
        channels: Arc<NodeChannels>,
        sessions: Arc<Sessions>,
        stats: Arc<Stats>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let (lanes, handed_over) = (Mutex::default(), Notify::new());
        let context =
            LaneContext { options, routing, channels, sessions, stats, tasks, stop, lanes, handed_over };
        PushLanes { context: Arc::new(context), submitted: AtomicU64::new(0) }
    }

    /// Hands a message to its lane, which settles it. Messages of one group are applied in the order of these calls. A lane
    /// that takes nothing until the message's deadline has it settled as unsent.
    pub(crate) async fn submit(&self, group: u64, submission: Submission) {
        self.submitted.fetch_add(1, Ordering::Relaxed);
        let (mut first, mut rest) = (Some((group, submission)), Forwarded::new());
        while let Some((group, submission)) = first.take().or_else(|| rest.pop()) {
            let deadline = submission.deadline.into();
            let lane = match timeout_at(deadline, self.context.route(group)).await {
                Ok(Route::Lane(lane)) => lane,
                Ok(Route::Split(successors)) => {
                    submission.forward(&successors, &mut rest);
                    continue;
                }
                Err(_) => {
                    submission
                        .return_unsent("it waited for earlier pushes to a split shard until its deadline");
                    continue;
                }
            };
            let Ok(place) = timeout_at(deadline, lane.reserve()).await else {
                submission.return_unsent("the push queue of its shard stayed full until the deadline");
                continue;
            };
            // Under the lock, so that a lane that hands over misses nothing.
            let lanes = self.context.lanes.lock();
            match place {
                _ if !lanes.open.get(&group).is_some_and(|open| open.same_channel(&lane)) => {
                    first = Some((group, submission));
                }
                Ok(place) => place.send(submission),
                // A lane that has ended: whoever waits for the submission sees that it is dropped.
                Err(_) => drop(submission),
            }
        }
    }

    /// Messages that were ever handed over, whatever became of them.
    pub(crate) fn submitted(&self) -> u64 {
        self.submitted.load(Ordering::Relaxed)
    }
}
