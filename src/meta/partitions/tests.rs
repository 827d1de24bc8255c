//! Seeded runs of a BSP job whose workers are killed, replaced and resized at any point of a step.

use std::collections::BTreeMap;

use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{self, MetaCommand, MetaState, PartitionProgress, WorkerIdentity};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::state::apply;

const PASS: v1::DataPass = v1::DataPass { number: 0, partitions: 7, fingerprint: 1 };
const SAMPLES: u64 = 4;

fn run(state: &mut MetaState, command: Command) -> v1::MetaOutcome {
    let outcome = apply(state, MetaCommand { command: Some(command) });
    assert_eq!(outcome.error, "");
    outcome
}

fn resize(workers: u32) -> Command {
    let aggregation = v1::Aggregation::Sum.into();
    let definition =
        v1::JobDefinition { name: "j".into(), workers, lease_ms: 1000, aggregation, ..Default::default() };
    Command::ResizeJob(v1::CreateJob { definition: Some(definition) })
}

/// Trains on one sample per step, as the client does.
#[derive(Default)]
struct Worker {
    identity: WorkerIdentity,
    clock: u64,
    position: Option<PartitionProgress>,
    ticking: bool,
}

impl Worker {
    fn join(state: &mut MetaState, rank: u32) -> Self {
        let nonce = u128::from(state.jobs[0].next_epoch).to_le_bytes().to_vec().into();
        let join = v1::JoinMetaJob {
            job: "j".into(),
            rank,
            nonce,
            name: String::new(),
            follows_splits: true,
            seating: None,
        };
        let identity = run(state, Command::JoinJob(join)).worker.unwrap();
        Worker { identity, clock: state.jobs[0].step, ..Worker::default() }
    }

    fn lease(&self, pass: v1::DataPass) -> Command {
        Command::LeasePartition(v1::LeasePartitionRequest {
            worker: Some(self.identity),
            pass: Some(pass),
            held: vec![],
            clock: self.clock,
        })
    }

    fn die(self, state: &mut MetaState) {
        run(state, Command::EndWorker(v1::EndWorker { worker: Some(self.identity), left: false }));
    }

    /// `buffered` is the sample that the shards have from each worker epoch.
    fn advance(&mut self, state: &mut MetaState, buffered: &mut BTreeMap<u64, Option<PartitionProgress>>) {
        let job = &state.jobs[0];
        if !self.ticking {
            if self.position.is_none_or(|position| position.finished) {
                self.position = run(state, self.lease(PASS)).lease.unwrap().leased;
                assert_eq!(run(state, self.lease(PASS)).lease.unwrap().leased, self.position, "a retry");
            }
            if let Some(position) = &mut self.position {
                position.offset += 1;
                position.finished = position.offset == SAMPLES;
            }
            buffered.insert(self.identity.epoch, self.position);
            self.ticking = true;
        } else if self.clock < job.step {
            self.ticking = !job.last_contributors.contains(&self.identity.rank);
            self.clock = job.step;
        } else if job.publication.is_none() {
            let progress = self.position.into_iter().collect();
            let arrival = v1::RecordArrival {
                worker: Some(self.identity),
                step: self.clock,
                progress,
                ..Default::default()
            };
            run(state, Command::Arrive(arrival));
        }
    }
}

#[test]
fn every_sample_counts_once() {
    let all: Vec<_> = (0..PASS.partitions)
        .flat_map(|partition| (1..=SAMPLES).map(move |sample| (partition, sample)))
        .collect();
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut state, mut size) = (MetaState::default(), 3);
        run(&mut state, resize(size));
        let (mut workers, mut buffered, mut trained) =
            (BTreeMap::<u32, Worker>::new(), BTreeMap::new(), Vec::new());
        for _ in 0..20_000 {
            let rank = random.random_range(0..size);
            match random.random_range(0..100) {
                0 => {
                    std::mem::take(&mut workers).into_values().for_each(|worker| worker.die(&mut state));
                    size = random.random_range(1..5);
                    run(&mut state, resize(size));
                }
                1..4 => workers.remove(&rank).into_iter().for_each(|worker| worker.die(&mut state)),
                4..14 => _ = workers.insert(rank, Worker::join(&mut state, rank)),
                14..85 => workers
                    .get_mut(&rank)
                    .into_iter()
                    .for_each(|worker| worker.advance(&mut state, &mut buffered)),
                _ => {
                    let Some(step) = state.jobs[0].publication.clone() else { continue };
                    let samples = step.contributors.iter().filter_map(|one| buffered[&one.epoch]);
                    trained.extend(samples.map(|sample| (sample.partition, sample.offset)));
                    run(
                        &mut state,
                        Command::StepDone(v1::RecordStepDone { job: 1, step: step.step, ballot: 0 }),
                    );
                }
            }
            if state.jobs[0].data.as_ref().is_some_and(super::is_finished) {
                break;
            }
        }
        trained.sort_unstable();
        assert_eq!(trained, all, "seed {seed}");
    }
}

#[test]
fn a_running_job_refuses_other_data_and_another_size() {
    let mut state = MetaState::default();
    run(&mut state, resize(1));
    let worker = Worker::join(&mut state, 0);
    run(&mut state, worker.lease(PASS));
    let before = state.clone();
    let passes = [v1::DataPass { fingerprint: 2, ..PASS }, v1::DataPass { number: 1, ..PASS }];
    for command in passes.map(|pass| worker.lease(pass)).into_iter().chain([resize(2)]) {
        assert!(apply(&mut state, MetaCommand { command: Some(command) }).conflict);
        assert_eq!(state, before);
    }
}
