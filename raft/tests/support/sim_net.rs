//! A simulated network: every lane between two nodes is an ordered stream with random delays that breaks now and then,
//! and nodes can be cut off or down.
//!
//! Like a TCP connection, a lane loses nothing in its middle: it delivers in order, or breaks and fails everything under
//! way. What was delivered before a break may have been handled; its answer is lost. So frames of one lane never overtake each
//! other: whoever sends them is promised that. Those of different lanes do, and there is no order between them to rely on.
//!
//! Now and then a frame comes twice: as if it had been under way on a connection that was given up, and was sent again on the next one.
//! The old copy comes late, behind frames that were sent after it, and nobody hears the answer.
//!
//! A node may stand still for the others: what it sends and is sent waits, and nothing is lost.
//!
//! A cut has a direction. What is sent that way is lost, answers too; what is sent the other way arrives and is handled.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evershard_raft::transport::{
    Body, Connection, FrameKind, IncomingFrame, Lane, ReplyFrame, ReplyFuture, Router, Target, Transport,
    TransportError,
};
use evershard_raft::{Peer, Runtime};
use evershard_test_runtime::{SimInstant, SimRuntime};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::watched_runtime::Watched;

/// The simulated time.
pub fn now() -> SimInstant {
    SimInstant::now()
}

/// Seeded numbers for faults and delays.
#[derive(Clone)]
pub struct Dice(Arc<Mutex<u64>>);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(seed)))
    }

    pub fn next(&self) -> u64 {
        let mut state = self.0.lock();
        *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = *state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub fn below(&self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    pub fn chance(&self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }

    pub fn micros(&self, from: u64, to: u64) -> Duration {
        Duration::from_micros(from + self.below(to - from))
    }
}

pub struct SimNet {
    dice: Dice,
    state: Mutex<State>,
    /// A node that stood still goes on.
    goes_on: Notify,
}

#[derive(Default)]
struct State {
    routers: BTreeMap<u64, Arc<Router<Watched>>>,
    cut: BTreeSet<(u64, u64)>,
    still: BTreeSet<u64>,
    /// Frames other than pings.
    sent: u64,
    pings: u64,
    filter: Option<Filter>,
    links: BTreeMap<(u64, u64, Lane), Link>,
}

/// What a filter sees of a frame.
pub struct Seen<'a> {
    pub from: u64,
    pub to: &'a Peer,
    pub lane: Lane,
    pub kind: FrameKind,
}

/// What a filter does with it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Passes,
    Lost,
    /// It is handled, and its sender hears that the connection broke.
    AnswerLost,
    /// It is handled, and the answer takes so much longer.
    AnswerLate(Duration),
}

type Filter = Box<dyn FnMut(Seen<'_>) -> Fate + Send>;

struct Link {
    queue: mpsc::UnboundedSender<Sent>,
    last_at: SimInstant,
    broken: CancellationToken,
}

struct Sent {
    at: SimInstant,
    frame: IncomingFrame,
    /// It comes once more, so much later.
    again: Option<Duration>,
    /// Who sent it stood still: it waits for that as well.
    is_held: bool,
    answer: oneshot::Sender<Result<Bytes, TransportError>>,
}

impl SimNet {
    pub fn new(dice: Dice) -> Arc<Self> {
        Arc::new(Self { dice, state: Mutex::new(State::default()), goes_on: Notify::new() })
    }

    pub fn up(&self, node: u64, router: Arc<Router<Watched>>) {
        self.state.lock().routers.insert(node, router);
    }

    /// Nothing goes in or out any more, from this instant.
    pub fn down(&self, node: u64) {
        let mut state = self.state.lock();
        state.routers.remove(&node);
        state.break_links(|from, to| from == node || to == node);
    }

    /// Cuts (or mends) one direction.
    pub fn cut(&self, from: u64, to: u64, cut: bool) {
        let mut state = self.state.lock();
        if cut {
            state.cut.insert((from, to));
            state.break_links(|f, t| (f, t) == (from, to));
        } else {
            state.cut.remove(&(from, to));
        }
    }

    /// Cuts both directions between two nodes.
    pub fn part(&self, one: u64, other: u64) {
        self.cut(one, other, true);
        self.cut(other, one, true);
    }

    /// Has a node stand still, or go on.
    pub fn stand_still(&self, node: u64, still: bool) {
        let mut state = self.state.lock();
        if still {
            state.still.insert(node);
        } else {
            state.still.remove(&node);
            self.goes_on.notify_waiters();
        }
    }

    fn stands_still(&self, node: u64) -> bool {
        self.state.lock().still.contains(&node)
    }

    /// Waits until a node that stands still goes on, and for so many microseconds more.
    async fn wait_for(&self, node: u64, then: Range<u64>) {
        if !self.stands_still(node) {
            return;
        }
        while self.stands_still(node) {
            self.goes_on.notified().await;
        }
        SimRuntime::sleep(self.dice.micros(then.start, then.end)).await;
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    pub fn pings(&self) -> u64 {
        self.state.lock().pings
    }

    pub fn sent(&self) -> u64 {
        self.state.lock().sent
    }

    /// Refuses new frames on one lane between all nodes.
    pub fn close_lane(&self, lane: Lane) {
        self.filter(move |seen| if seen.lane == lane { Fate::Lost } else { Fate::Passes });
    }

    /// Decides the fate of every new frame, until the network is mended.
    pub fn filter(&self, filter: impl FnMut(Seen<'_>) -> Fate + Send + 'static) {
        self.state.lock().filter = Some(Box::new(filter));
    }

    pub fn mend(&self) {
        let mut state = self.state.lock();
        state.filter = None;
        state.cut.clear();
        state.still.clear();
        self.goes_on.notify_waiters();
    }

    /// The transport of one node.
    pub fn transport(self: &Arc<Self>, node: u64) -> Arc<dyn Transport> {
        Arc::new(SimTransport { net: Arc::clone(self), node })
    }

    fn send(self: &Arc<Self>, from: u64, peer: &Peer, lane: Lane, frame: IncomingFrame) -> ReplyFuture {
        let to = peer.node;
        let unreachable = TransportError::Unreachable { peer: peer.clone(), reason: "simulated".to_owned() };
        let mut state = self.state.lock();
        let down = !state.routers.contains_key(&from) || !state.routers.contains_key(&to);
        let seen = Seen { from, to: peer, lane, kind: frame.kind };
        let fate = state.filter.as_mut().map_or(Fate::Passes, |filter| filter(seen));
        let is_cut = state.cut.contains(&(from, to)) || fate == Fate::Lost;
        state.sent += u64::from(frame.kind != FrameKind::Ping);
        state.pings += u64::from(frame.kind == FrameKind::Ping);
        if self.dice.chance(400) {
            state.break_links(|f, t| (f, t) == (from, to));
        }
        if down || is_cut {
            let pause = self.dice.micros(100, 5_000);
            return Box::pin(async move {
                SimRuntime::sleep(pause).await;
                Err(unreachable)
            });
        }
        let delay =
            if self.dice.chance(50) { self.dice.micros(1_000, 60_000) } else { self.dice.micros(50, 2_000) };
        let again = self.dice.chance(100).then(|| self.dice.micros(100, 60_000));
        let is_held = state.still.contains(&from);
        let link = state.link(self, from, to, lane);
        link.last_at = link.last_at.max(now() + delay);
        let (answer, outcome) = oneshot::channel();
        let _ = link.queue.send(Sent { at: link.last_at, frame, again, is_held, answer });
        let net = Arc::clone(self);
        Box::pin(async move {
            let outcome = outcome.await;
            if let Fate::AnswerLate(delay) = fate {
                SimRuntime::sleep(delay).await;
            }
            // What had been answered before comes first.
            net.wait_for(from, 1..100).await;
            match outcome {
                Ok(answered) if !net.is_cut(to, from) && fate != Fate::AnswerLost => answered,
                // It was handled, and the answer is lost. Its sender finds out when it gives the connection up.
                Ok(_) => {
                    SimRuntime::sleep(net.dice.micros(1_000, 200_000)).await;
                    Err(unreachable)
                }
                Err(_) => Err(unreachable),
            }
        })
    }
}

impl State {
    fn break_links(&mut self, which: impl Fn(u64, u64) -> bool) {
        self.links.retain(|(from, to, _), link| {
            let breaks = which(*from, *to);
            if breaks {
                link.broken.cancel();
            }
            !breaks
        });
    }

    fn link(&mut self, net: &Arc<SimNet>, from: u64, to: u64, lane: Lane) -> &mut Link {
        let router = self.routers.get(&to).map(Arc::clone);
        self.links.entry((from, to, lane)).or_insert_with(|| {
            let (queue, frames) = mpsc::unbounded_channel();
            let broken = CancellationToken::new();
            if let Some(router) = router {
                let running = run_link(router, (from, to, lane), frames, Arc::clone(net));
                let token = broken.clone();
                drop(SimRuntime::spawn(async move {
                    let running = std::pin::pin!(running);
                    let cancelled = std::pin::pin!(token.cancelled());
                    futures_util::future::select(cancelled, running).await;
                }));
            }
            Link { queue, last_at: now(), broken }
        })
    }
}

async fn run_link(
    router: Arc<Router<Watched>>,
    (from, to, lane): (u64, u64, Lane),
    mut frames: mpsc::UnboundedReceiver<Sent>,
    net: Arc<SimNet>,
) {
    let (replies, mut answered) = mpsc::channel::<ReplyFrame>(1024);
    let mut connection = Connection::new(Arc::clone(&router), lane, replies);
    let (copies, copied) = mpsc::unbounded_channel();
    let waiting = Mutex::new(BTreeMap::new());
    let peer = Peer::default();
    let inbound = async {
        let mut next_id = 0u64;
        while let Some(mut sent) = frames.recv().await {
            SimRuntime::sleep_until(sent.at).await;
            net.wait_for(to, 500..3_000).await;
            if sent.is_held {
                net.wait_for(from, 500..3_000).await;
            }
            next_id += 1;
            sent.frame.id = next_id;
            if let Some(later) = sent.again {
                let _ = copies.send((now() + later, sent.frame.clone()));
            }
            waiting.lock().insert(next_id, sent.answer);
            connection.accept(sent.frame).await;
        }
    };
    let outbound = async {
        while let Some(reply) = answered.recv().await {
            SimRuntime::sleep(net.dice.micros(20, 300)).await;
            let answer: Option<oneshot::Sender<_>> = waiting.lock().remove(&reply.id);
            let result =
                reply.result.map_err(|refusal| TransportError::Refused { peer: peer.clone(), refusal });
            if let Some(answer) = answer {
                let _ = answer.send(result);
            }
        }
    };
    futures_util::future::join3(inbound, outbound, run_old_link(router, lane, copied)).await;
}

/// What still comes on a connection that its sender has given up.
async fn run_old_link(
    router: Arc<Router<Watched>>,
    lane: Lane,
    mut frames: mpsc::UnboundedReceiver<(SimInstant, IncomingFrame)>,
) {
    let (replies, mut unheard) = mpsc::channel(1024);
    let mut connection = Connection::new(router, lane, replies);
    let inbound = async {
        while let Some((at, frame)) = frames.recv().await {
            SimRuntime::sleep_until(at).await;
            connection.accept(frame).await;
        }
    };
    let outbound = async { while unheard.recv().await.is_some() {} };
    futures_util::future::join(inbound, outbound).await;
}

struct SimTransport {
    net: Arc<SimNet>,
    node: u64,
}

impl Transport for SimTransport {
    fn call(&self, target: &Target, lane: Lane, kind: FrameKind, body: Body) -> ReplyFuture {
        let frame = IncomingFrame {
            id: 0,
            group: target.group,
            replica: target.replica,
            kind,
            body_crc32: body.crc(),
            body: body.into_bytes().into(),
        };
        self.net.send(self.node, &target.peer, lane, frame)
    }
}
