//! Plays the rounds of `evershard-chaos run` through `explore`, checks the recovery after each, and watches the cluster meanwhile.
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
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_util::sync::CancellationToken;

use crate::checks::{Calm, Checks, Promise, await_healing, await_standstill, check_damage, check_replicas};
use crate::cluster::{Cluster, Look};
use crate::explore::preset::{Failure, Preset, Witness};
use crate::fault::Fault;
use crate::history::{History, Sample, ServerSample};
use crate::plan::Plan;
use crate::schedule::{Round, Schedule};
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
    pub(crate) cluster: Arc<Cluster>,
    /// The servers before anything was broken, or after the last round in which replicas could move.
    pub(crate) baseline: Mutex<Look>,
    /// Looks at the cluster, and does not push.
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
    pub(crate) async fn play(&self, preset: &Preset) {
        let shards = u32::try_from(self.shards()).unwrap_or(u32::MAX);
        let mut schedule = Schedule::new(self.plan.seed, &self.plan.faults, shards);
        let (mut is_dealt_out, mut second_turns) = (false, 0);
        while !is_dealt_out || self.history.elapsed() < self.plan.time {
            let Some(round) = schedule.next() else { return };
            let begun = Instant::now();
            match preset.play(&round).await {
                Ok(missed) => {
                    for fault in missed.into_iter().take(SECOND_TURNS_MAX - second_turns) {
                        second_turns += 1;
                        schedule.again(fault);
                    }
                }
                Err(failure) => {
                    match failure {
                        Failure::Stalled(what) => self.checks.broken(Promise::Liveness, what),
                        Failure::Tool(error) => {
                            self.checks.unknown(Promise::Coverage, format!("cannot inject a fault: {error}"))
                        }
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
}

impl Witness for Drill {
    fn hit(&self, fault: Fault, nodes: &[u64], look: &Look) -> usize {
        self.tell(&format!("{fault} hits {}", servers(nodes)));
        self.history.begin(
            fault,
            nodes.to_vec(),
            &Vec::from_iter(nodes.iter().map(|node| look.led_by(*node))),
        )
    }

    fn ended(&self, number: usize, counts: bool) {
        self.history.end(number, counts);
    }

    fn interruption(&self) -> &CancellationToken {
        &self.stop
    }
}

fn servers(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!("server {}", names.join(", "))
}
