//! One client at one register: assigns and reads, one after the other.

use std::sync::Arc;
use std::time::Duration;

use evershard::{Consistency, PullOptions, Table, Tensor, TensorVersion};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::freshness::{BOUND, Freshness};
use super::record::{Action, Record};
use super::row::{FLOATS, row_of, value_of};
use crate::checks::{Checks, Promise};
use crate::workload::settle::{self, Settled};

/// Between two calls: from none, so that clients meet, to one that leaves the machine to the others.
const PAUSE_MS_MAX: u64 = 250;

/// What a register is.
#[derive(Debug)]
pub(super) enum Place {
    /// The row of its number.
    Row(Table),
    /// A tensor of one block, of which the client has a copy as of some version.
    Block { tensor: Tensor, version: Option<TensorVersion>, copy: [f32; FLOATS] },
}

/// See the module.
#[derive(Debug)]
pub(super) struct Visitor {
    client: u64,
    register: usize,
    place: Place,
    record: Arc<Record>,
    freshness: Arc<Freshness>,
    random: StdRng,
}

impl Visitor {
    pub(super) fn new(
        client: u64,
        register: usize,
        place: Place,
        record: Arc<Record>,
        freshness: Arc<Freshness>,
        seed: u64,
    ) -> Self {
        // Every visitor does something else.
        let own = (client << 32) | register as u64;
        let random = StdRng::seed_from_u64(seed ^ own.rotate_left(16));
        Visitor { client, register, place, record, freshness, random }
    }

    /// Comes again and again until it is told to stop; the last call is followed to its end.
    pub(super) async fn visit(mut self, checks: &Checks, stop: &CancellationToken) {
        while !stop.is_cancelled() {
            match self.random.random_range(0..12) {
                0..4 => self.assign(checks).await,
                _ if matches!(self.place, Place::Block { .. }) => self.read_if_newer(checks).await,
                4..7 => self.read(Action::ReadByLease, Consistency::Leader, checks).await,
                7..10 => self.read(Action::ReadByQuorum, Consistency::Linearizable, checks).await,
                _ => self.read_from_followers(checks).await,
            }
            sleep(Duration::from_millis(self.random.random_range(0..=PAUSE_MS_MAX))).await;
        }
    }

    async fn assign(&self, checks: &Checks) {
        let Some(call) = self.record.call(self.register, self.client, Action::Assign) else { return };
        let value = call.value();
        let called = self.freshness.begin(self.register, value);
        let settled = match &self.place {
            Place::Row(table) => settle::assign(table, self.register as u64, &row_of(value)).await,
            Place::Block { tensor, .. } => settle::assign_block(tensor, &row_of(value)).await,
        };
        match settled {
            Settled::Applied => {
                self.freshness.acknowledge(self.register, self.client, value, called);
                call.answer(value);
            }
            Settled::Refused(why) => {
                let what = format!(
                    "register {}: an assignment of client {} was refused: {why}",
                    self.register, self.client
                );
                checks.broken(Promise::Order, what);
            }
            // The call ends without an answer: the assignment may still take effect, or never.
            Settled::Torn { .. } => {}
        }
    }

    async fn read(&self, action: Action, consistency: Consistency, checks: &Checks) {
        let Some(call) = self.record.call(self.register, self.client, action) else { return };
        let options = PullOptions { consistency, ..PullOptions::default() };
        if let Some(value) = self.pull(options, checks).await {
            call.answer(value);
        }
    }

    /// What was not sent because it is no newer is read from the copy: a block that changed under an old version shows.
    async fn read_if_newer(&mut self, checks: &Checks) {
        let Place::Block { tensor, version, copy } = &mut self.place else { return };
        let Some(call) = self.record.call(self.register, self.client, Action::ReadByVersion) else { return };
        let Ok(newer) = tensor.pull_if_newer(version.as_ref(), copy).await else { return };
        *version = Some(newer);
        if let Some(value) = value_in(copy, self.register, self.client, checks) {
            call.answer(value);
        }
    }

    /// Whoever answers may leave out what was acknowledged a moment ago, and no more.
    async fn read_from_followers(&self, checks: &Checks) {
        let Some(least) = self.freshness.least(self.register, self.client) else { return };
        let options = PullOptions {
            consistency: Consistency::Bounded,
            max_staleness_ms: BOUND.as_millis() as u32,
            ..PullOptions::default()
        };
        let Some(value) = self.pull(options, checks).await else { return };
        if self.freshness.is_older(self.register, value, &least) {
            let (Visitor { client, register, .. }, newer) = (self, least.value);
            let what = format!(
                "register {register}: client {client} reads {value} from a follower; {newer} is newer, and was acknowledged to it, or to \
                 others more than {BOUND:?} before it asked"
            );
            checks.broken(Promise::Staleness, what);
        } else {
            checks.held(Promise::Staleness);
        }
    }

    /// The value that its row holds. No answer is no wrong answer.
    async fn pull(&self, options: PullOptions, checks: &Checks) -> Option<u64> {
        let Place::Row(table) = &self.place else { return None };
        let mut row = [0.0; FLOATS];
        table.pull_with(&[self.register as u64], options, &mut row).await.ok()?;
        value_in(&row, self.register, self.client, checks)
    }
}

/// The value of what a client reads: a row that no value has is a wrong answer.
fn value_in(row: &[f32; FLOATS], register: usize, client: u64, checks: &Checks) -> Option<u64> {
    let value = value_of(row);
    if value.is_none() {
        checks
            .broken(Promise::Order, format!("register {register}: client {client} reads a mixture: {row:?}"));
    }
    value
}
