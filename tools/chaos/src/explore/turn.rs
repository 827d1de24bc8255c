//! What a running operation and the executor know of each other.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::model::Time;
use super::world::World;
use crate::cluster::Look;
use crate::fault::Fault;

const LOG_EVERY: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// The link between a running operation and the executor, which also enforces the deadline of every wait.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    pub(super) world: &'a World,
    /// Later steps are meant to overlap this one.
    pub(super) is_background: bool,
    /// Set when the operation has begun to take effect. The next step can start then.
    pub(super) began: Cell<Option<Time>>,
    /// Tells a fault or a repeating operation to end.
    pub(super) release: CancellationToken,
    /// It repeats until it is released, and blocks nothing by design.
    pub(super) is_load: Cell<bool>,
    pub(super) last_progress: Cell<Time>,
    most_voters: Cell<usize>,
    pub(super) waiting_for: RefCell<String>,
    next_log: Cell<Time>,
    /// The fault that it carries out.
    pub(super) fault: Cell<Option<Fault>>,
    /// The witness's number for it.
    pub(super) hit: Cell<Option<usize>>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(world: &'a World, is_background: bool) -> Self {
        Turn {
            world,
            is_background,
            began: Cell::default(),
            release: CancellationToken::new(),
            is_load: Cell::default(),
            last_progress: Cell::new(world.now()),
            most_voters: Cell::new(0),
            waiting_for: RefCell::default(),
            next_log: Cell::default(),
            fault: Cell::default(),
            hit: Cell::default(),
        }
    }

    pub(super) fn begin(&self) {
        self.began.set(self.began.get().or(Some(self.world.now())));
    }

    /// Reports which servers its fault has hit. `look` is from before.
    pub(super) fn hits(&self, nodes: &[u64], look: &Look) {
        let Some(fault) = self.fault.get() else { return };
        self.world.log(format_args!("    {fault} hits servers {nodes:?}"));
        self.hit.set(self.world.witness.as_ref().map(|witness| witness.hit(fault, nodes, look)));
    }

    /// Restarts the deadline, for an operation that consists of many calls.
    pub(super) fn progress(&self) {
        self.last_progress.set(self.world.now());
    }

    /// Looks at a cluster that is refilling its replicas. A new maximum of voters counts as progress, because all the
    /// throttled snapshots together can take longer than the deadline.
    pub(super) async fn look_while_refilling(&self) -> Look {
        let look = self.world.look().await;
        let voters = look.voters().len();
        if voters > self.most_voters.get() {
            self.most_voters.set(voters);
            self.progress();
        }
        look
    }

    /// Whether a repeating operation should go on.
    pub(super) fn repeats(&self) -> bool {
        self.is_background && !self.release.is_cancelled()
    }

    /// Pauses before the next attempt, and records why for the report.
    pub(super) async fn wait_for(&self, what: impl Display) {
        let what = what.to_string();
        if self.waiting_for.replace(what.clone()) != what && self.world.now() >= self.next_log.get() {
            self.next_log.set(self.world.now() + LOG_EVERY);
            self.world.log(format_args!("    waiting for {what}"));
        }
        sleep(POLL).await;
    }

    /// Repeats `attempt` until it succeeds.
    pub(super) async fn until<T>(&self, attempt: impl AsyncFn() -> Result<T, String>) -> T {
        loop {
            match attempt().await {
                Ok(value) => {
                    self.waiting_for.take();
                    return value;
                }
                Err(missing) => self.wait_for(missing).await,
            }
        }
    }
}
