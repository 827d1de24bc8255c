//! An exhaustive check of spans and holds on one worker and two shards, beside a client that writes to the same table.
//!
//! The meta state, step tables and hold tables are the real ones. The worker, the writer, the meta leaders and the order in which
//! a shard consults its tables are modelled. Attempts and the requests of ended holds stay alive for ever. Each shard has one
//! row, and shard 0 logs it as the second of two parts.

use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{Hold, HoldTable, StepAdmission, StepAttempt, StepTable};
use evershard_proto::cluster_version::CLUSTER_VERSION_RESIDENT_ROWS;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, MetaJob, MetaOutcome, MetaState, StepContributor, WorkerIdentity, WorkerState,
};
use stateright::{Checker, Model, Property};

use super::{JOB, Meta, PARTS, more_faults};
use crate::decisions::{contributors, is_abandoned, is_holder_gone};

const TABLE: u32 = 1;
const SPAN_STEPS: u8 = 3;
const BALLOTS: u64 = 2;
const KEPT: &str = "no commit overwrites another client's write";
const ONCE: &str = "rows, clocks and the cursor advance by each span once";
const DURABLE: &str = "every shard can apply a decided span";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    WriteIgnoresHold,
    ReleaseWhilePrepared,
    JoinUnsettled,
    ShardCountsOneStep,
}

#[derive(Debug, Clone, Copy)]
struct Protocol {
    spans: u8,
    faults: u8,
    mutant: Option<Mutant>,
}

/// How many steps, and how many writes of the other client, a row has had.
#[derive(Debug, Clone, Copy, Default, PartialEq, Hash)]
struct Row {
    steps: u8,
    writes: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Hash)]
struct Worker {
    /// The one that it has or takes next.
    hold: Hold,
    /// Of its last commit. `None` until its join is answered.
    clock: Option<u64>,
    /// By shard.
    resident: [Option<Row>; 2],
    is_committing: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct Shard {
    row: Row,
    /// The writes that it has acknowledged.
    writes: u8,
    /// Epoch, step and record.
    buffer: Option<(u64, u64, Row)>,
    steps: StepTable,
    holds: HoldTable,
}

#[derive(Debug, Clone, PartialEq, Hash)]
struct Attempt {
    id: StepAttempt,
    contributors: Vec<StepContributor>,
    steps: u64,
    /// By shard: how many parts it has logged.
    logged: [u32; 2],
}

#[derive(Debug, Clone, PartialEq, Hash)]
struct World {
    meta: Meta,
    worker: Option<Worker>,
    shards: [Shard; 2],
    attempts: Vec<Attempt>,
    unused_ballot: Option<u64>,
    /// The hold that a worker has let go.
    ended: Option<Hold>,
    faults: u8,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Joined,
    /// Takes the hold on a shard, and reads its row.
    Take(usize),
    /// Trains a span unless it has one, sends it to the shards, and arrives.
    Commit,
    Answer,
    LetGo,
    Release(usize),
    Write(usize),
    Claim,
    Begin,
    Prepare(usize, usize),
    Decide(usize),
    Apply(usize),
    Done,
    Discard(usize),
    Sweep(usize),
    Replace,
    Kill,
    /// Ends the lease. It is a fault if the worker goes on.
    Expire,
    LateTake(usize),
    /// Also stands for a split, whose halves get all but the buffer, and which waits until nothing is prepared.
    LoseLeader(usize),
}

fn span_of(steps: u64) -> v1::Span {
    v1::Span { steps, ..Default::default() }
}

impl Shard {
    fn has(&self, step: u64) -> bool {
        self.steps.progress(JOB).is_some_and(|known| known.has(step))
    }

    fn is_held(&self) -> bool {
        self.holds.of(TABLE).is_some()
    }
}

impl World {
    fn run(&mut self, command: Command) -> Option<MetaOutcome> {
        self.meta.run(command)
    }

    fn job(&self) -> &MetaJob {
        self.meta.0.jobs.first().unwrap()
    }

    fn join(&mut self) -> Option<()> {
        let nonce = u128::from(self.job().next_epoch).to_le_bytes().to_vec().into();
        let join = v1::JoinMetaJob { job: "j".into(), nonce, ..Default::default() };
        let hold = Hold::from(v1::Hold { worker: self.run(Command::JoinJob(join))?.worker, number: 1 });
        self.worker = Some(Worker { hold, clock: None, resident: [None; 2], is_committing: false });
        Some(())
    }

    fn commit(&mut self) -> Option<()> {
        let own = self.worker.as_mut()?;
        let (step, epoch) = (own.clock?, own.hold.epoch);
        for (row, shard) in own.resident.iter_mut().zip(&mut self.shards) {
            let row = row.as_mut()?;
            row.steps += if own.is_committing { 0 } else { SPAN_STEPS };
            if !shard.has(step) {
                shard.is_held().then_some(())?;
                shard.buffer = Some((epoch, step, *row));
            }
        }
        own.is_committing = true;
        let arrival = v1::RecordArrival {
            worker: Some(WorkerIdentity { job: JOB, rank: 0, epoch }),
            step,
            cursor: vec![step as u8 + SPAN_STEPS].into(),
            span: Some(span_of(SPAN_STEPS.into())),
            ..Default::default()
        };
        self.run(Command::Arrive(arrival)).map(drop)
    }

    fn prepare(&mut self, attempt: usize, at: usize) -> Option<()> {
        let (attempt, shard) = (&mut self.attempts[attempt], &mut self.shards[at]);
        let wanted = (attempt.contributors[0].epoch, attempt.id.step);
        let (.., row) = shard.buffer.filter(|has| (has.0, has.1) == wanted && shard.is_held())?;
        let (part, of) = (attempt.logged[at], PARTS[at]);
        let body = if part + 1 == of { vec![row.steps, row.writes].into() } else { Bytes::new() };
        (part < of && shard.steps.prepare(JOB, attempt.id, v1::PreparedPart { part, of, body }))
            .then_some(())?;
        attempt.logged[at] += 1;
        Some(())
    }

    /// The attempt that is decided, and the steps of its span.
    fn decided(&self) -> Option<(StepAttempt, u64)> {
        let decision = self.meta.0.decisions.first()?;
        Some((StepAttempt { ballot: decision.ballot, step: decision.step }, decision.span.as_ref()?.steps))
    }

    fn counts_once(&self) -> bool {
        let (job, known) = (self.job(), &self.job().workers[0]);
        let is_at_clock = |shard: &Shard| {
            let progress = shard.steps.progress(JOB).unwrap_or_default();
            [shard.row.steps.into(), progress.steps] == [job.step; 2]
        };
        let cursor = known.cursor.first().copied().unwrap_or(0);
        let resting = self.worker.filter(|own| !own.is_committing && known.state() == WorkerState::Live);
        let has_own_steps =
            |own: Worker| own.resident.iter().flatten().all(|row| own.clock == Some(row.steps.into()));
        resting.is_none_or(has_own_steps)
            && u64::from(cursor) == job.step
            && (self.decided().is_some() || self.shards.iter().all(is_at_clock))
    }

    fn is_durable(&self) -> bool {
        let Some((id, _)) = self.decided() else { return true };
        self.shards.iter().all(|shard| shard.has(id.step) || shard.steps.prepared_parts(JOB, id).is_some())
    }
}

impl Protocol {
    fn end(&self) -> u64 {
        (self.spans * SPAN_STEPS).into()
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn release(&self, shard: &mut Shard, hold: Hold) -> Option<()> {
        let may_end = !shard.steps.prepared().contains_key(&JOB) || self.is(Mutant::ReleaseWhilePrepared);
        (shard.holds.has(hold) && may_end).then(|| shard.holds.release(hold))
    }

    fn apply(&self, world: &mut World, at: usize) -> Option<()> {
        let ((id, steps), shard) = (world.decided()?, &mut world.shards[at]);
        let part =
            shard.steps.progress(JOB).and_then(|known| known.begun(id.step)).map_or(0, |(part, _)| part);
        let body = shard.steps.prepared_parts(JOB, id)?[part as usize].clone();
        (shard.steps.admit(JOB, id.step, part, PARTS[at]) == StepAdmission::Next).then_some(())?;
        shard.steps.record(JOB, id.step, part, PARTS[at], 0);
        if let [row_steps, writes] = body[..] {
            (shard.row, shard.buffer) = (Row { steps: row_steps, writes }, None);
            shard.steps.end_span(JOB, id.step, if self.is(Mutant::ShardCountsOneStep) { 1 } else { steps });
        }
        Some(())
    }

    fn act(&self, world: &mut World, action: Action) -> Option<()> {
        use Action::*;
        if matches!(action, Kill | LateTake(_) | LoseLeader(_))
            || (action == Expire && world.worker.is_some())
        {
            world.faults = world.faults.checked_sub(1)?;
        }
        match action {
            Joined => {
                let is_settled = world.job().publication.is_none() || self.is(Mutant::JoinUnsettled);
                let step = is_settled.then_some(world.job().step)?;
                world.worker.as_mut().filter(|own| own.clock.is_none())?.clock = Some(step);
            }
            Take(at) => {
                let own =
                    world.worker.as_mut().filter(|own| own.clock.is_some() && own.resident[at].is_none())?;
                world.shards[at].holds.take(own.hold, &[TABLE]).then_some(())?;
                own.resident[at] = Some(world.shards[at].row);
            }
            Commit if world.worker?.clock? < self.end() => world.commit()?,
            Answer => {
                let own = world.worker.as_mut().filter(|own| own.is_committing)?;
                let step = own.clock.filter(|step| world.shards.iter().all(|shard| shard.has(*step)))?;
                (own.clock, own.is_committing) = (Some(step + u64::from(SPAN_STEPS)), false);
            }
            LetGo if world.ended.is_none() => {
                let own =
                    world.worker.as_mut().filter(|own| !own.is_committing && own.resident[0].is_some())?;
                (world.ended, own.resident) = (Some(own.hold), [None; 2]);
                own.hold.number += 1;
            }
            Release(at) => self.release(&mut world.shards[at], world.ended?)?,
            Write(at) if world.shards.iter().all(|shard| shard.writes == 0) => {
                let shard = &mut world.shards[at];
                (!shard.is_held() || self.is(Mutant::WriteIgnoresHold)).then_some(())?;
                (shard.row.writes, shard.writes) = (shard.row.writes + 1, 1);
            }
            Claim if world.unused_ballot.is_none() && world.meta.0.last_ballot < BALLOTS => {
                world.unused_ballot = Some(world.run(Command::ClaimBallot(JOB))?.ballot);
            }
            Begin if world.job().publication.is_none() => {
                let (ballot, job) = (world.unused_ballot.take()?, world.job());
                let id = StepAttempt { ballot, step: job.step };
                let steps = job.workers[0].arriving_span.as_ref()?.steps;
                let contributors = contributors(job, |_| false)?;
                world.attempts.push(Attempt { id, contributors, steps, logged: [0; 2] });
            }
            Prepare(attempt, at) => world.prepare(attempt, at)?,
            Decide(at) if world.attempts[at].logged == PARTS => {
                let Attempt { id: StepAttempt { ballot, step }, contributors, steps, .. } =
                    world.attempts.remove(at);
                let span = Some(span_of(steps));
                let decision = Some(v1::StepDecision { job: JOB, step, ballot, sums: Vec::new(), span });
                world.run(Command::DecideStep(v1::DecideStep {
                    decision,
                    contributors,
                    arrivals: Vec::new(),
                }))?;
                world.unused_ballot = Some(ballot);
            }
            Apply(at) => self.apply(world, at)?,
            Done => {
                let (StepAttempt { ballot, step }, _) = world.decided()?;
                world.shards.iter().all(|shard| shard.has(step)).then_some(())?;
                world.run(Command::StepDone(v1::RecordStepDone { job: JOB, step, ballot }))?;
            }
            Discard(at) => {
                let steps = &mut world.shards[at].steps;
                let attempt = steps.prepared().get(&JOB)?.attempt;
                is_abandoned(&world.meta.0, JOB, attempt.ballot).then(|| steps.discard(JOB, attempt))?;
            }
            Sweep(at) => {
                let hold =
                    world.shards[at].holds.of(TABLE).filter(|hold| is_holder_gone(&world.meta.0, *hold))?;
                self.release(&mut world.shards[at], hold)?;
            }
            Replace if world.worker.is_none() => world.join()?,
            Kill => drop(world.worker.take()?),
            Expire if world.job().workers[0].state() == WorkerState::Live => {
                let worker = Some(WorkerIdentity { job: JOB, rank: 0, epoch: world.job().workers[0].epoch });
                world.run(Command::EndWorker(v1::EndWorker { worker, left: false }))?;
            }
            LateTake(at) => world.shards[at].holds.take(world.ended?, &[TABLE]).then_some(())?,
            LoseLeader(at) => drop(world.shards[at].buffer.take()?),
            _ => return None,
        }
        Some(())
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let state = MetaState { cluster_version: CLUSTER_VERSION_RESIDENT_ROWS, ..MetaState::default() };
        let mut world = World {
            meta: Meta(Arc::new(state), Arc::default()),
            worker: None,
            shards: Default::default(),
            attempts: Vec::new(),
            unused_ballot: None,
            ended: None,
            faults: self.faults,
        };
        let definition = v1::JobDefinition {
            name: "j".into(),
            workers: 1,
            lease_ms: 1000,
            dead_worker: v1::DeadWorkerPolicy::Wait.into(),
            aggregation: v1::Aggregation::Sum.into(),
            ..Default::default()
        };
        world.run(Command::CreateJob(v1::CreateJob { definition: Some(definition) })).unwrap();
        world.join().unwrap();
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        use Action::*;
        if world.job().step == self.end() {
            return;
        }
        actions.extend([Joined, Commit, Answer, LetGo, Claim, Begin, Done, Replace, Expire]);
        actions.extend(
            (0..2).flat_map(|at| [Take(at), Release(at), Write(at), Apply(at), Discard(at), Sweep(at)]),
        );
        actions.extend((0..world.attempts.len()).flat_map(|at| [Prepare(at, 0), Prepare(at, 1), Decide(at)]));
        if world.faults > 0 {
            actions.extend([Kill, LateTake(0), LoseLeader(0), LoseLeader(1)]);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.act(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, world: &World| {
                world.shards.iter().all(|it| it.row.writes == it.writes)
            }),
            Property::always(ONCE, |_, world: &World| world.counts_once()),
            Property::always(DURABLE, |_, world: &World| world.is_durable()),
            Property::sometimes(
                "the job ends after all faults and a write",
                |model: &Self, world: &World| {
                    world.job().step == model.end() && world.faults == 0 && world.shards[0].writes > 0
                },
            ),
            Property::sometimes(
                "a dead worker's span is applied while a shard is free",
                |_, world: &World| {
                    let is_dead = world.job().workers[0].state() == WorkerState::Dead;
                    is_dead
                        && world.decided().is_some()
                        && !world.shards[1].is_held()
                        && world.shards[0].is_held()
                },
            ),
        ]
    }
}

fn holds(spans: u8, faults: u8) {
    let checker =
        Protocol { spans, faults: faults + more_faults(), mutant: None }.checker().spawn_dfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn a_span_counts_once_and_overwrites_no_write() {
    holds(1, 1);
}

#[test]
fn two_spans_count_once_and_overwrite_no_write_after_two_faults() {
    holds(2, 2);
}

#[test]
fn the_check_of_spans_finds_its_mutants() {
    for (mutant, property) in [
        (Mutant::WriteIgnoresHold, KEPT),
        (Mutant::ReleaseWhilePrepared, KEPT),
        (Mutant::JoinUnsettled, ONCE),
        (Mutant::ShardCountsOneStep, ONCE),
    ] {
        let checker = Protocol { spans: 1, faults: 1, mutant: Some(mutant) }.checker();
        let checker = checker.finish_when(stateright::HasDiscoveries::AnyOf([property].into()));
        let path = checker.spawn_bfs().join().discovery(property);
        println!("{:?}", path.unwrap_or_else(|| panic!("{mutant:?} keeps {property:?}")).into_actions());
    }
}
