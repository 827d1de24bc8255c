//! An exhaustive check of the step protocol on two workers and two shards.
//!
//! The meta state, partition leases and step tables are the real ones. Workers, buffers and meta leaders are modelled. Every
//! attempt stays alive for ever, which covers delayed messages and rival meta leaders. Shard 0 logs its sum in two parts, and
//! shard 1 returns it.

mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use evershard_model::{StepAdmission, StepAttempt, StepTable};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, DeadWorkerPolicy, MetaCommand, MetaJob, MetaOutcome, MetaState, StepContributor, WorkerIdentity,
    WorkerState,
};
use prost::Message;
use stateright::{Checker, Model, Property};

use super::{contributors, is_abandoned, sum_for};
use crate::state::apply;
use crate::steps::{lacks_contributors, needs_decision, undecided_publication};

const JOB: u64 = 1;
const PARTS: [u32; 2] = [2, 1];
const AGREEMENT: &str = "all shards apply the same contributions";
const ONCE: &str = "the applied samples are the committed ones";
const ORDERED: &str = "no call of an answered worker overtakes the end of its step";
const DURABLE: &str = "every shard can apply a decided step";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    DecideUnprepared,
    ReuseBallot,
    SplitDropsPrepared,
    AnswerUnsettled,
}

#[derive(Debug, Clone, Copy)]
struct Protocol {
    policy: DeadWorkerPolicy,
    version: u32,
    /// The version may be raised at any time. Steps published before that have no guarantee.
    raises: bool,
    steps: u64,
    faults: u8,
    ballots: u64,
    mutant: Option<Mutant>,
}

/// The state and its cached encoding. Most actions change neither.
#[derive(Debug, Clone)]
struct Meta(Arc<MetaState>, Arc<OnceLock<Vec<u8>>>);

impl Meta {
    /// `None` if the command is refused.
    fn run(&mut self, command: Command) -> Option<MetaOutcome> {
        let outcome = apply(Arc::make_mut(&mut self.0), MetaCommand { command: Some(command) });
        self.1 = Arc::default();
        outcome.error.is_empty().then_some(outcome)
    }
}

impl PartialEq for Meta {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Hash for Meta {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.1.get_or_init(|| self.0.encode_to_vec()).hash(hasher);
    }
}

/// Partition and offset. A contribution is one sample, or empty.
type Sample = Option<(u8, u8)>;

#[derive(Debug, Clone, Copy, PartialEq, Hash)]
struct Worker {
    epoch: u64,
    clock: u64,
    sample: Sample,
    is_ticking: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct Shard {
    /// By rank: epoch, step and contribution.
    buffer: [Option<(u64, u64, Sample)>; 2],
    table: StepTable,
    /// By step and part.
    applied: BTreeMap<(u64, u32), Bytes>,
}

#[derive(Debug, Clone, PartialEq, Hash)]
struct Attempt {
    id: StepAttempt,
    contributors: Vec<StepContributor>,
    sums: [Option<Bytes>; 2],
    logged: u32,
}

#[derive(Debug, Clone, PartialEq, Hash)]
struct World {
    meta: Meta,
    workers: [Option<Worker>; 2],
    shards: [Shard; 2],
    attempts: Vec<Attempt>,
    unused_ballot: Option<u64>,
    faults: u8,
    is_exempt: bool,
    is_overtaken: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Tick(u32),
    Kill(u32),
    Expire(u32),
    Replace(u32),
    Claim,
    Begin,
    Prepare(usize, usize),
    Decide(usize),
    Apply(usize),
    Answer(u32),
    Discard,
    Done,
    LoseLeader(usize),
    Split(usize),
    RemoveJob,
    Raise,
}

impl Shard {
    fn has(&self, step: u64) -> bool {
        self.table.progress(JOB).is_some_and(|known| known.has(step))
    }

    /// Three bytes for each contributor: epoch, partition and offset.
    fn sum(&self, step: u64, contributors: &[StepContributor]) -> Option<Bytes> {
        let mut sum = Vec::new();
        for one in contributors {
            let (.., sample) =
                self.buffer[one.rank as usize].filter(|has| (has.0, has.1) == (one.epoch, step))?;
            let (partition, offset) = sample.unwrap_or_default();
            sum.extend([one.epoch as u8, partition, offset]);
        }
        Some(sum.into())
    }
}

impl World {
    fn run(&mut self, command: Command) -> Option<MetaOutcome> {
        self.meta.run(command)
    }

    fn job(&self) -> Option<&MetaJob> {
        self.meta.0.jobs.first()
    }

    fn join(&mut self, rank: u32) -> Option<()> {
        let nonce = u128::from(self.job()?.next_epoch).to_le_bytes().to_vec().into();
        let join = v1::JoinMetaJob { job: "j".into(), rank, nonce, ..Default::default() };
        let epoch = self.run(Command::JoinJob(join))?.worker?.epoch;
        self.workers[rank as usize] =
            Some(Worker { epoch, clock: self.job()?.step, sample: None, is_ticking: false });
        Some(())
    }

    /// One pass of the client's loop: take a sample if the last one counted, send it to all shards, and arrive.
    fn tick(&mut self, rank: u32, settles: bool) -> Option<()> {
        let (mut own, job) = (self.workers[rank as usize]?, self.job()?.clone());
        let worker = Some(WorkerIdentity { job: JOB, rank, epoch: own.epoch });
        if own.clock < job.step && own.is_ticking {
            (own.clock, own.is_ticking) = (job.step, !job.last_contributors.contains(&rank));
        }
        // The meta leader holds such a worker's calls back, but its gradients reach the shards.
        let is_held = own.clock > job.step && settles && !self.meta.0.decisions.is_empty();
        self.is_overtaken |= own.clock > job.step && !is_held;
        if self.is_overtaken {
            return Some(());
        }
        if !own.is_ticking {
            if own.sample.is_none() {
                (!is_held).then_some(())?;
                let pass = Some(v1::DataPass { number: 0, partitions: 3, fingerprint: 0 });
                let lease = v1::LeasePartitionRequest { worker, pass, held: vec![], clock: own.clock };
                let leased = self.run(Command::LeasePartition(lease))?.lease?.leased;
                own.sample = leased.map(|at| (at.partition as u8, at.offset as u8));
            }
            own.sample = own.sample.map(|(partition, offset)| (partition, offset + 1));
            own.is_ticking = true;
        }
        self.workers[rank as usize] = Some(own);
        for shard in self.shards.iter_mut().filter(|shard| !shard.has(own.clock)) {
            shard.buffer[rank as usize] = Some((own.epoch, own.clock, own.sample));
        }
        let stuck = undecided_publication(&job).is_some_and(|published| {
            let lacks = |shard: &Shard| {
                !shard.has(job.step) && shard.sum(job.step, &published.contributors).is_none()
            };
            lacks_contributors(&job) && self.shards.iter().any(lacks)
        });
        if !is_held && (undecided_publication(&job).is_none() || stuck) {
            let progress = own.sample.map(|(partition, offset)| v1::PartitionProgress {
                partition: partition.into(),
                offset: offset.into(),
                ..Default::default()
            });
            let progress = progress.into_iter().collect();
            self.run(Command::Arrive(v1::RecordArrival {
                span: None,
                worker,
                step: own.clock,
                stuck,
                progress,
                cursor: Bytes::new(),
            }))?;
        }
        Some(())
    }

    fn prepare(&mut self, attempt: usize, at: usize) -> Option<()> {
        let (attempt, shard) = (&mut self.attempts[attempt], &mut self.shards[at]);
        if attempt.sums[at].is_none() {
            attempt.sums[at] = Some(shard.sum(attempt.id.step, &attempt.contributors)?);
        }
        if at == 0 && attempt.logged < PARTS[0] {
            let part =
                v1::PreparedPart { part: attempt.logged, of: PARTS[0], body: attempt.sums[0].clone()? };
            shard.table.prepare(JOB, attempt.id, part).then_some(())?;
            attempt.logged += 1;
        }
        Some(())
    }

    /// The step that is being applied, and its ballot.
    fn published(&self) -> Option<StepAttempt> {
        let decided =
            self.meta.0.decisions.first().map(|one| StepAttempt { ballot: one.ballot, step: one.step });
        decided.or_else(|| Some(StepAttempt { ballot: 0, step: undecided_publication(self.job()?)?.step }))
    }

    /// The part of the published step that a shard would apply next.
    fn next_part(&self, at: usize) -> Option<(u32, Bytes)> {
        let (shard, id) = (&self.shards[at], self.published()?);
        let part =
            shard.table.progress(JOB).and_then(|known| known.begun(id.step)).map_or(0, |(part, _)| part);
        let body = match self.meta.0.decisions.first().map(|decision| sum_for(decision, at as u64)) {
            Some(Some(sum)) => sum.body.clone(),
            Some(None) => shard.table.prepared_parts(JOB, id)?[part as usize].clone(),
            None => shard.sum(id.step, &undecided_publication(self.job()?)?.contributors)?,
        };
        Some((part, body))
    }

    fn agrees(&self) -> bool {
        let sums = self.shards.iter().flat_map(|shard| &shard.applied).map(|((step, _), sum)| (step, sum));
        let sums: Vec<_> = sums.collect::<BTreeSet<_>>().into_iter().collect();
        sums.array_windows().all(|[first, next]| first.0 != next.0)
    }

    fn counts_once(&self) -> bool {
        let Some(job) = self.job().filter(|job| job.publication.is_none()) else { return true };
        let leases = job.data.iter().flat_map(|data| &data.open);
        let committed: Vec<_> = leases
            .flat_map(|lease| (1..=lease.offset as u8).map(|offset| (lease.partition as u8, offset)))
            .collect();
        self.shards.iter().all(|shard| {
            let sums =
                shard.applied.iter().filter(|((_, part), _)| *part == 0).flat_map(|(_, sum)| sum.chunks(3));
            let mut samples: Vec<_> =
                sums.map(|one| (one[1], one[2])).filter(|(_, offset)| *offset > 0).collect();
            samples.sort_unstable();
            samples == committed
        })
    }

    fn is_durable(&self) -> bool {
        let Some(decision) = self.meta.0.decisions.first() else { return true };
        (0..2).all(|at| self.shards[at].has(decision.step) || self.next_part(at).is_some())
    }
}

impl Protocol {
    fn act(&self, world: &mut World, action: Action) -> Option<()> {
        if matches!(action, Action::Kill(_) | Action::LoseLeader(_) | Action::Split(_) | Action::RemoveJob) {
            world.faults = world.faults.checked_sub(1)?;
        }
        match action {
            Action::Tick(rank) => world.tick(rank, self.mutant != Some(Mutant::AnswerUnsettled))?,
            Action::Kill(rank) => drop(world.workers[rank as usize].take()?),
            Action::Expire(rank) if world.workers[rank as usize].is_none() => {
                let known = &world.job()?.workers[rank as usize];
                let worker = Some(WorkerIdentity { job: JOB, rank, epoch: known.epoch });
                world.run(Command::EndWorker(v1::EndWorker { worker, left: false }))?;
            }
            Action::Replace(rank) if world.workers[rank as usize].is_none() => world.join(rank)?,
            Action::Claim if world.unused_ballot.is_none() && world.meta.0.last_ballot < self.ballots => {
                world.unused_ballot = Some(world.run(Command::ClaimBallot(JOB))?.ballot);
            }
            Action::Begin if world.attempts.len() < self.ballots as usize => {
                let is_due = |job: &&MetaJob| {
                    job.publication.is_none() && needs_decision(world.meta.0.cluster_version, job)
                };
                let job = world.job().filter(is_due)?;
                let (id, contributors) = (
                    StepAttempt { ballot: world.unused_ballot?, step: job.step },
                    contributors(job, |_| false)?,
                );
                world.unused_ballot.take_if(|_| self.mutant != Some(Mutant::ReuseBallot));
                world.attempts.push(Attempt { id, contributors, sums: [None, None], logged: 0 });
            }
            Action::Prepare(attempt, shard) => world.prepare(attempt, shard)?,
            Action::Decide(at) => {
                let Attempt { id, contributors, sums: [_, inline], logged } = world.attempts.remove(at);
                (logged == PARTS[0] || self.mutant == Some(Mutant::DecideUnprepared)).then_some(())?;
                let sums = vec![v1::ShardSum { first_key: 1, last_key: 1, body: inline? }];
                let decision =
                    Some(v1::StepDecision { job: JOB, step: id.step, ballot: id.ballot, sums, span: None });
                world.run(Command::DecideStep(v1::DecideStep {
                    decision,
                    contributors,
                    arrivals: vec![],
                }))?;
                world.unused_ballot = Some(id.ballot);
            }
            Action::Apply(at) => {
                let (step, (part, body)) = (world.published()?.step, world.next_part(at)?);
                let shard = &mut world.shards[at];
                (shard.table.admit(JOB, step, part, PARTS[at]) == StepAdmission::Next).then_some(())?;
                shard.table.record(JOB, step, part, PARTS[at], 0);
                shard.applied.insert((step, part), body);
                if shard.has(step) {
                    shard.buffer = [None; 2];
                }
            }
            Action::Answer(rank) => {
                let step = world.meta.0.decisions.first().filter(|one| one.step + 1 < self.steps)?.step;
                let (own, published) = (world.workers[rank as usize]?, world.job()?.publication.as_ref()?);
                let counts = published.contributors.contains(&StepContributor { rank, epoch: own.epoch });
                (counts && own.clock == step && world.shards.iter().all(|shard| shard.has(step)))
                    .then_some(())?;
                world.workers[rank as usize] = Some(Worker { clock: step + 1, is_ticking: false, ..own });
            }
            Action::Discard => {
                let attempt = world.shards[0].table.prepared().get(&JOB)?.attempt;
                is_abandoned(&world.meta.0, JOB, attempt.ballot)
                    .then(|| world.shards[0].table.discard(JOB, attempt))?;
            }
            Action::Done => {
                let StepAttempt { ballot, step } = world.published()?;
                world.shards.iter().all(|shard| shard.has(step)).then_some(())?;
                world.run(Command::StepDone(v1::RecordStepDone { job: JOB, step, ballot }))?;
            }
            Action::LoseLeader(at) => world.shards[at].buffer = [None; 2],
            // One half stands for both. It gets the parent's progress, and neither its buffer nor its prepared sums.
            Action::Split(at) => {
                let shard = &mut world.shards[at];
                (shard.table.prepared().is_empty() || self.mutant == Some(Mutant::SplitDropsPrepared))
                    .then_some(())?;
                (shard.buffer, shard.table) = ([None; 2], shard.table.clone().with_prepared(BTreeMap::new()));
            }
            Action::RemoveJob => {
                drop(world.run(Command::RemoveJob(v1::RemoveMetaJob { name: "j".into(), number: 0 }))?)
            }
            Action::Raise if self.raises && world.meta.0.cluster_version < 7 => {
                world.run(Command::RaiseVersion(v1::RaiseClusterVersion { version: 7 }))?;
            }
            _ => return None,
        }
        // A step published on arrival is safe as long as no contributor dies.
        world.is_exempt |= self.raises
            && world.job().and_then(undecided_publication).is_some_and(|published| {
                let is_dead = |one: &StepContributor| {
                    world.workers[one.rank as usize].is_none_or(|own| own.epoch != one.epoch)
                };
                published.contributors.iter().any(is_dead)
            });
        Some(())
    }

    fn is_finished(&self, world: &World) -> bool {
        world.job().is_some_and(|job| job.step == self.steps)
    }
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            meta: Meta(
                Arc::new(MetaState { cluster_version: self.version, ..MetaState::default() }),
                Arc::default(),
            ),
            workers: [None; 2],
            shards: Default::default(),
            attempts: Vec::new(),
            unused_ballot: None,
            faults: self.faults,
            is_exempt: false,
            is_overtaken: false,
        };
        let definition = v1::JobDefinition {
            name: "j".into(),
            workers: 2,
            lease_ms: 1000,
            dead_worker: self.policy.into(),
            aggregation: v1::Aggregation::Sum.into(),
            ..Default::default()
        };
        world.run(Command::CreateJob(v1::CreateJob { definition: Some(definition) })).unwrap();
        world.join(0).and_then(|()| world.join(1)).unwrap();
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        use Action::*;
        if self.is_finished(world) || world.is_exempt {
            return;
        }
        actions.extend([Claim, Begin, Discard, Done, RemoveJob, Raise, Split(0)]);
        actions.extend(
            (0..2).flat_map(|rank| [Tick(rank), Answer(rank), Kill(rank), Expire(rank), Replace(rank)]),
        );
        actions.extend((0..2).flat_map(|shard| [Apply(shard), LoseLeader(shard)]));
        actions.extend((0..world.attempts.len()).flat_map(|at| [Prepare(at, 0), Prepare(at, 1), Decide(at)]));
        // `act` would refuse these too, but only after the world has been cloned.
        actions.retain(|action| match *action {
            Kill(_) | LoseLeader(_) | Split(_) | RemoveJob => world.faults > 0,
            Expire(rank) | Replace(rank) => world.workers[rank as usize].is_none(),
            Raise => self.raises,
            _ => true,
        });
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.act(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDERED, |_, world: &World| !world.is_overtaken),
            Property::always(AGREEMENT, |_, world: &World| world.agrees()),
            Property::always(ONCE, |_, world: &World| world.counts_once()),
            Property::always(DURABLE, |_, world: &World| world.is_durable()),
            Property::sometimes("the job ends after all faults", |model: &Self, world| {
                model.is_finished(world) && world.faults == 0
            }),
            Property::sometimes("a dead worker's gradients count", |_, world: &World| {
                let is_dead = |job: &MetaJob| {
                    job.workers[0].state() == WorkerState::Dead && job.last_contributors.contains(&0)
                };
                world.job().is_some_and(is_dead)
            }),
        ]
    }
}

const BASE: Protocol = Protocol {
    policy: DeadWorkerPolicy::Continue,
    version: 7,
    raises: false,
    steps: 1,
    faults: 2,
    ballots: 2,
    mutant: None,
};

fn more_faults() -> u8 {
    std::env::var("EVERSHARD_TEST_MORE_FAULTS").map_or(0, |more| more.parse().unwrap())
}

fn holds(mut protocol: Protocol) {
    protocol.faults += more_faults();
    let checker = protocol.checker().spawn_dfs().join();
    println!("{protocol:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

fn breaks(protocol: Protocol, property: &'static str) {
    let until = stateright::HasDiscoveries::AnyOf([property].into());
    let path = protocol.checker().finish_when(until).spawn_bfs().join().discovery(property);
    println!("{:?}", path.unwrap_or_else(|| panic!("{protocol:?} keeps {property:?}")).into_actions());
}

#[test]
fn shards_agree_under_every_policy() {
    for policy in [DeadWorkerPolicy::Continue, DeadWorkerPolicy::Wait, DeadWorkerPolicy::Abort] {
        holds(Protocol { policy, ..BASE });
    }
}

#[test]
fn shards_agree_when_a_ballot_serves_several_steps() {
    holds(Protocol { steps: 2, faults: 1, ..BASE });
}

#[test]
fn shards_agree_when_the_version_is_raised_in_a_job() {
    holds(Protocol { version: 6, raises: true, steps: 2, ballots: 1, ..BASE });
}

#[test]
fn the_check_finds_the_double_failure_of_version_6() {
    breaks(Protocol { version: 6, ..BASE }, AGREEMENT);
    breaks(Protocol { version: 6, ..BASE }, ONCE);
}

#[test]
fn the_check_finds_the_mutants() {
    breaks(Protocol { mutant: Some(Mutant::DecideUnprepared), ..BASE }, DURABLE);
    breaks(Protocol { mutant: Some(Mutant::SplitDropsPrepared), ..BASE }, DURABLE);
    breaks(Protocol { mutant: Some(Mutant::ReuseBallot), ..BASE }, AGREEMENT);
    breaks(Protocol { mutant: Some(Mutant::AnswerUnsettled), steps: 2, faults: 0, ..BASE }, ORDERED);
}
