//! Breaks the cluster, round after round, lets it come to itself after each, and watches it meanwhile.
//!
//! Invariants:
//! - what was begun in a round is ended in it, whatever goes wrong: nothing stays frozen or cut off;
//! - the first broken promise ends the rounds, so that the cluster can be looked at as it is.
//!
//! Not here: what a run begins and ends with (`run`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evershard::Client;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::checks::{Calm, Checks, Promise, await_healing, await_standstill, check_damage, check_replicas};
use crate::cluster::{Cluster, Look};
use crate::error::ChaosError;
use crate::fault::Fault;
use crate::history::{History, Sample, ServerSample};
use crate::plan::Plan;
use crate::reshape;
use crate::schedule::{Round, Schedule, Stroke};
use crate::strike::Strike;
use crate::training::Training;
use crate::view::{State, View};
use crate::workload::{Seen, Workload};

/// So many faults that missed get another turn: one that always misses must not keep a run from ending.
const SECOND_TURNS_MAX: usize = 8;
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A run that goes on.
#[derive(Debug)]
pub(crate) struct Drill {
    pub(crate) plan: Plan,
    pub(crate) cluster: Cluster,
    /// The servers before anything was broken, or after the last round in which replicas could move.
    pub(crate) baseline: Mutex<Look>,
    /// Looks at the cluster; it has no pushes under way, but for what makes a follower fall behind.
    pub(crate) client: Client,
    pub(crate) workload: Workload,
    /// What the user wants to see trained meanwhile.
    pub(crate) training: Option<Training>,
    pub(crate) checks: Arc<Checks>,
    pub(crate) history: History,
    pub(crate) view: View,
    pub(crate) calm: Mutex<Calm>,
    /// Somebody wants the run to end.
    pub(crate) stop: CancellationToken,
}

impl Drill {
    pub(crate) fn shards(&self) -> usize {
        self.baseline.lock().shards().len()
    }

    /// Plays rounds until time is over and every fault had its turn.
    pub(crate) async fn play(&self) {
        let shards = u32::try_from(self.shards()).unwrap_or(u32::MAX);
        let mut schedule = Schedule::new(self.plan.seed, &self.plan.faults, shards);
        let (mut is_dealt_out, mut second_turns) = (false, 0);
        while !is_dealt_out || self.history.elapsed() < self.plan.time {
            let Some(round) = schedule.next() else { return };
            let begun = Instant::now();
            match self.play_round(&round).await {
                Ok(missed) => {
                    for fault in missed.into_iter().take(SECOND_TURNS_MAX - second_turns) {
                        second_turns += 1;
                        schedule.again(fault);
                    }
                }
                Err(error) => {
                    if matches!(error, ChaosError::Stalled { .. }) {
                        self.checks.broken(Promise::Liveness, error.to_string());
                    } else {
                        self.checks.unknown(Promise::Coverage, format!("cannot inject a fault: {error}"));
                    }
                    self.forget_replica_ids();
                    // What is down because of that is not the cluster's fault.
                    return self.look_for_the_fallen().await;
                }
            }
            is_dealt_out |= schedule.is_dealt_out();
            self.recover(&round, begun).await;
            if !self.checks.is_broken() {
                tokio::select! {
                    () = await_standstill(&self.cluster, round.calm, &self.plan, &self.checks) => {}
                    () = self.stop.cancelled() => {}
                }
            }
            if self.stop.is_cancelled() || self.checks.is_broken() {
                return;
            }
        }
    }

    /// Answers the faults that did not do what they were meant to.
    async fn play_round(&self, round: &Round) -> Result<Vec<Fault>, ChaosError> {
        for stroke in round.strokes.iter().filter(|stroke| stroke.fault.changes_placement()) {
            reshape::prepare(&self.cluster, &self.plan, stroke.fault).await?;
        }
        let begun = Instant::now();
        let both = |(at, stroke): (usize, &Stroke)| [(stroke.begins, at, false), (stroke.ends, at, true)];
        let mut moments: Vec<(Duration, usize, bool)> =
            round.strokes.iter().enumerate().flat_map(both).collect();
        // A placement change ends last, because it may not complete until the other fault is healed.
        moments.sort_unstable_by_key(|&(moment, at, is_end)| {
            (is_end && round.strokes[at].fault.changes_placement(), moment, at, is_end)
        });
        let mut going_on: BTreeMap<usize, (Strike, usize, Instant)> = BTreeMap::new();
        let (mut missed, mut outcome) = (Vec::new(), Ok(()));
        for (moment, at, is_end) in moments {
            self.wait_until(begun + moment).await;
            if is_end && let Some((strike, number, over)) = going_on.remove(&at) {
                self.wait_until(over).await;
                let fault = strike.fault;
                match strike.end(&self.cluster, &self.client, &self.plan).await {
                    Ok(counts) => {
                        self.history.end(number, counts);
                        missed.extend((!counts).then_some(fault));
                    }
                    Err(error) => outcome = Err(error),
                }
            } else if !is_end && outcome.is_ok() && !self.stop.is_cancelled() {
                let stroke = &round.strokes[at];
                match Strike::begin(&self.cluster, stroke).await {
                    Ok(strike) => {
                        let number = self.history.begin(strike.fault, strike.nodes.clone(), &strike.led);
                        self.tell(&format!("{} hits {}", strike.fault, servers(&strike.nodes)));
                        // To begin takes time when there is no leader to hit: it lasts as long all the same.
                        going_on.insert(at, (strike, number, Instant::now() + (stroke.ends - stroke.begins)));
                    }
                    Err(error) => outcome = Err(error),
                }
            }
        }
        outcome.map(|()| missed)
    }

    /// Everything is mended: the cluster must come to itself, with equal replicas.
    async fn recover(&self, round: &Round, begun: Instant) {
        self.look_for_the_fallen().await;
        let healed = await_healing(&self.cluster, &self.workload, &self.plan, &self.checks).await;
        self.history.heal(healed);
        self.tell(&format!(
            "healed: all servers answered after {:.1?}, the next push took {:.0?} more, all replicas were \
             there after {:.1?}",
            healed.answering, healed.push, healed.converged
        ));
        check_replicas(&self.client, &self.checks).await;
        // A replica that moves away and back gets a new id, as a corrupt one does.
        let may_have_moved = round.strokes.iter().any(|stroke| stroke.fault.changes_placement())
            || (!self.plan.replace_after.is_zero() && begun.elapsed() >= self.plan.replace_after);
        if may_have_moved {
            self.forget_replica_ids();
        }
        let baseline = self.baseline.lock().clone();
        check_damage(&self.cluster, &baseline, &self.checks).await;
        let look = self.cluster.look().await;
        if may_have_moved && !look.shards().is_empty() {
            *self.baseline.lock() = look.clone();
        }
        let is_trained = self.training.as_ref().is_none_or(|training| training.trainings().completed > 0);
        for node in self.cluster.nodes() {
            if let Some(taken) = self.cluster.taken(node, &look).await {
                self.calm.lock().add(node, taken, is_trained);
            }
        }
    }

    fn forget_replica_ids(&self) {
        self.baseline.lock().forget_replicas();
    }

    async fn start_all(&self) {
        for node in self.cluster.nodes() {
            if self.cluster.process(node).is_none()
                && let Err(error) = self.cluster.start_node(node).await
            {
                self.tell(&format!("server {node} does not start again: {error}"));
            }
        }
    }

    /// Servers that nobody ended are started again, so that the rest can still be judged.
    pub(crate) async fn look_for_the_fallen(&self) {
        let fallen = self.cluster.fallen();
        if fallen.is_empty() {
            self.checks.held(Promise::Processes);
        }
        for (node, how) in fallen {
            self.checks.broken(Promise::Processes, format!("server {node} {how}"));
        }
        self.start_all().await;
    }

    /// Lets the user's program train until `over`, again and again. A half training proves nothing: the last one may come to its end, within
    /// limits.
    pub(crate) async fn train(&self, over: &CancellationToken) {
        let Some(training) = &self.training else { return };
        while self.train_once(training, over).await && !over.is_cancelled() {}
        if training.trainings().completed == 0 && !self.checks.is_broken() {
            self.checks.unknown(Promise::Training, "no training run finished".to_owned());
        }
    }

    /// Whether it came to its end as it should.
    async fn train_once(&self, training: &Training, over: &CancellationToken) -> bool {
        let begins = self.history.elapsed();
        let mut run = match training.start(&self.cluster.endpoints()) {
            Ok(run) => run,
            Err(error) => {
                self.checks.unknown(Promise::Training, error.to_string());
                // Without it, hours of faults would be in vain.
                self.stop.cancel();
                return false;
            }
        };
        let within = self.plan.train_within;
        let patience = async {
            over.cancelled().await;
            if !self.checks.is_broken() {
                self.tell(&format!("no more faults; the current training run has {within:?} to finish"));
                sleep(within).await;
            }
        };
        let status = tokio::select! {
            status = run.ended() => status,
            () = self.stop.cancelled() => return false,
            () = patience => {
                if !self.checks.is_broken() {
                    let what = format!(
                        "the last training run did not end within {within:?} after the faults stopped \
                         (--train-seconds)"
                    );
                    self.checks.unknown(Promise::Training, what);
                }
                return false;
            }
        };
        if !status.success() {
            self.checks.broken(Promise::Training, training.complaint(status));
            return false;
        }
        let said = training.complete(begins, self.history.elapsed());
        self.checks.held(Promise::Training);
        self.tell(&format!("a training run finished: {said}"));
        true
    }

    /// Shows and remembers what the cluster and its clients look like, once a second, until `done`.
    pub(crate) async fn observe(&self, done: &CancellationToken) {
        let mut ticks = interval_at(Instant::now() + LOOK_EVERY, LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut before, mut since) = (Seen::default(), Instant::now());
        loop {
            tokio::select! {
                () = done.cancelled() => return,
                _ = ticks.tick() => {}
            }
            let look = self.cluster.look().await;
            let mut servers = BTreeMap::new();
            for node in self.cluster.nodes() {
                if let Some(taken) = self.cluster.taken(node, &look).await {
                    servers.insert(node, ServerSample { leads: look.led_by(node), taken });
                }
            }
            let seen = self.workload.seen();
            let elapsed = self.history.elapsed();
            let sample = Sample {
                at_s: elapsed.as_secs_f64(),
                seconds: since.elapsed().as_secs_f64(),
                pushes: seen.pushes - before.pushes,
                retries: seen.retries - before.retries,
                longest_s: seen.longest.as_secs_f64(),
                servers,
            };
            (before, since) = (seen, Instant::now());
            let happened = self.history.happened();
            let (pushes, retries) = (seen.pushes, seen.retries);
            self.view.show(&State { elapsed, pushes, retries, sample: &sample, happened: &happened });
            self.history.sample(sample);
        }
    }

    fn tell(&self, what: &str) {
        self.view.tell(self.history.elapsed(), what);
    }

    async fn wait_until(&self, moment: Instant) {
        tokio::select! {
            () = sleep_until(moment) => {}
            () = self.stop.cancelled() => {}
        }
    }
}

fn servers(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!("server {}", names.join(", "))
}
