//! A run's figures against faults of known length, in simulated time.

use evershard_proto::v1::run_problem::Kind;
use evershard_proto::v1::{
    Aggregation, JobDefinition, JobHistory, JobMark, LocalState, MetaJob, RepeatedIds, Rollback, WorkerState,
};

use super::ledger::{Initiator, Ledger};

/// Two ranks that take a step each second.
struct Run {
    job: MetaJob,
    ledger: Ledger,
    now: u64,
    step: u64,
}

impl Run {
    fn new() -> Self {
        let job = MetaJob {
            definition: Some(JobDefinition { aggregation: Aggregation::Sum.into(), ..Default::default() }),
            workers: vec![Default::default(); 2],
            local_states: vec![LocalState { shared: true, ..Default::default() }],
            ..Default::default()
        };
        Run { job, ledger: Ledger::default(), now: 1, step: 0 }
    }

    /// Every observation is that of a new leader.
    fn wait(&mut self, seconds: u64) -> &mut Self {
        self.now += 1000 * seconds;
        self.job.workers[0].cursor = format!("evershard.run step={}", self.step).into();
        self.ledger = Ledger::new(self.ledger.to_stored());
        self.ledger.observe(&self.job, self.now);
        self
    }

    fn start(&mut self) -> &mut Self {
        for rank in [1, 0] {
            self.job.next_epoch += 1;
            let worker = &mut self.job.workers[rank];
            (worker.epoch, worker.nonce, worker.state) =
                (self.job.next_epoch, "n".into(), WorkerState::Live.into());
            self.wait(0);
        }
        self
    }

    fn train(&mut self, steps: u64) -> &mut Self {
        for _ in 0..steps {
            self.step += 1;
            self.wait(1);
        }
        self
    }

    fn end(&mut self, state: WorkerState) -> &mut Self {
        self.job.workers.iter_mut().for_each(|worker| worker.set_state(state));
        self.wait(0)
    }

    fn raise(&mut self) -> &mut Self {
        (0..2).for_each(|rank| self.ledger.report(&self.job, rank, 0, Some("OSError")));
        self
    }

    fn rewind(&mut self, step: u64) -> &mut Self {
        (self.step, self.job.rollback) = (step, Some(Rollback { step, at_unix_ms: self.now, branch: 0 }));
        self.job.workers.fill(Default::default());
        self.wait(0)
    }

    /// As with `if_lost="restore"`, under one leader.
    fn restore_itself(&mut self, step: u64) -> &mut Self {
        self.now += 1;
        self.step = step;
        self.job.rollback = Some(Rollback { step, at_unix_ms: self.now, branch: 0 });
        self.job.workers.fill(Default::default());
        self.job.workers[0].cursor = format!("evershard.run step={step}").into();
        self.ledger.expect_restore(Initiator::Job, "");
        self.ledger.observe(&self.job, self.now);
        self
    }

    /// Productive, restarts, stalls and discarded.
    fn seconds(&self) -> [u64; 4] {
        let JobHistory { productive_ms, restart_ms, stall_ms, discarded_ms, .. } = self.ledger.describe();
        [productive_ms, restart_ms, stall_ms, discarded_ms].map(|ms| (ms + 500) / 1000)
    }
}

#[test]
fn lost_time_is_booked_by_its_cause() {
    let mut run = Run::new();
    assert_eq!(run.start().wait(99).train(101).seconds(), [100, 0, 0, 0]);
    assert_eq!(run.wait(20).train(50).seconds(), [150, 0, 20, 0]);
    assert_eq!(run.wait(10).end(WorkerState::Dead).wait(5).seconds(), [150, 15, 20, 0]);
    assert_eq!(run.start().wait(15).train(50).seconds(), [200, 30, 20, 0]);
    assert_eq!(run.rewind(161).wait(10).start().train(140).seconds(), [300, 40, 20, 40]);
    let history =
        run.end(WorkerState::Done).wait(9999).start().wait(9).end(WorkerState::Done).ledger.describe();
    assert!((history.goodput().unwrap() - 0.75).abs() < 0.001);
    let starts = history.starts.iter().map(|it| (it.step, it.end_step, (it.lost_ms + 500) / 1000));
    assert_eq!(
        Vec::from_iter(starts),
        [(0, 151, 0), (151, 201, 30), (201, 161, 40), (161, 301, 10), (301, 301, 0)]
    );
}

#[test]
fn only_a_step_ends_a_stall_or_a_crash_loop() {
    let mut run = Run::new();
    run.start().train(5).raise();
    for start in 1..=80 {
        run.job.workers[0].clock += 1;
        run.start().wait(10).raise();
        assert_eq!(run.ledger.booked().problem(), (start >= 3).then_some(Kind::CrashLoop));
        assert_eq!(run.ledger.stalled_ms(), if start >= 3 { 10_000 * start } else { 0 });
    }
    let history = run.start().train(1).ledger.describe();
    assert_eq!((history.problem(), run.ledger.stalled_ms(), run.seconds()), (None, 0, [5, 800, 0, 0]));
    assert_eq!((history.starts_total, history.starts.len(), &*history.starts[48].cause), (82, 50, "OSError"));
}

#[test]
fn a_slow_job_and_a_quiet_stream_are_not_stalled() {
    let mut run = Run::new();
    assert_eq!(run.start().train(1).wait(19).train(1).wait(99).ledger.stalled_ms(), 0);
    assert_eq!(run.wait(1).ledger.stalled_ms(), 100_000);
    run.ledger.excuse();
    assert_eq!((run.ledger.stalled_ms(), run.seconds()), (0, [20, 0, 0, 0]));
}

#[test]
fn a_long_span_is_a_stall_only_if_its_steps_stop() {
    let mut run = Run::new();
    run.start().train(5);
    for (clock, stalled_ms) in [(25, 0), (45, 0), (65, 0), (65, 0), (65, 40_000)] {
        run.now += 20_000;
        run.ledger.observe(&run.job, run.now);
        run.ledger.note_resident_clock(clock);
        assert_eq!(run.ledger.stalled_ms(), stalled_ms);
    }
}

#[test]
fn a_week_of_checkpoints_leaves_marks_in_the_last_night() {
    let mut run = Run::new();
    for step in 0..7 * 24 * 6 {
        run.wait(600);
        run.ledger.add_checkpoint(JobMark { step, time_ms: run.now, ..Default::default() }, "");
    }
    let marks = run.ledger.describe().marks;
    assert_eq!(marks.len(), 48);
    assert!(
        marks.iter().filter(|mark| (4..12).contains(&((run.now - mark.time_ms) / 3_600_000))).count() >= 5
    );
}

#[test]
fn a_rank_that_ends_without_a_report_is_named() {
    let mut run = Run::new();
    let Run { ledger, job, now, .. } = run.start().train(1);
    ledger.report(job, 0, 0, Some("connection reset"));
    job.workers.iter_mut().for_each(|worker| worker.set_state(WorkerState::Dead));
    ledger.observe(job, *now);
    assert!(ledger.describe().starts[0].cause.starts_with("connection reset; no report from rank 1 "));
}

#[test]
fn a_loop_of_restores_is_a_crash_loop_until_a_new_step_or_a_rewind() {
    for is_rewound in [false, true] {
        let mut run = Run::new();
        run.start().train(16).raise();
        for round in 1..=4 {
            run.start().restore_itself(10).start().train(6).raise();
            assert_eq!(run.ledger.booked().problem(), (round >= 3).then_some(Kind::CrashLoop));
        }
        if is_rewound {
            run.wait(1).rewind(5).start().train(1).raise();
        } else {
            run.start().restore_itself(10).start().train(7).raise();
        }
        assert_eq!(run.ledger.booked().failed_starts, 0);
    }
}

#[test]
fn one_rank_with_other_ids_marks_only_its_own_start() {
    let mut run = Run::new();
    run.start().train(2).end(WorkerState::Dead).start();
    let epoch = run.job.next_epoch;
    for found in [RepeatedIds::Equal, RepeatedIds::Different, RepeatedIds::Equal] {
        run.ledger.note_repeated(epoch, found);
    }
    run.train(1).end(WorkerState::Dead).start();
    run.ledger.note_repeated(epoch, RepeatedIds::Different);

    let found = Vec::from_iter(run.ledger.describe().starts.iter().map(|start| start.repeated_ids()));
    assert_eq!(found, [RepeatedIds::Unknown, RepeatedIds::Different, RepeatedIds::Unknown]);
}
