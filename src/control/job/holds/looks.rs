//! What the memory of a hold may not believe: workers that join between two looks, or behind the last one; whoever was held by the hold
//! before, and told to go on by another leader since; that who is gone pushes no more; and that who waits has ended its step.

use std::cell::Cell;

use evershard_meta::state::apply;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    CreateJob, EndWorker, ExpireSessions, JobDefinition, JoinMetaJob, MetaCommand, MetaOutcome,
    OpenMetaSession, RecordTick,
};

use super::*;

const PATIENCE: Duration = Duration::from_mins(1);

/// Holds job 1.
pub(super) fn begin(holds: &Holds) -> Option<Held> {
    holds.begin(&Scope::all(), "test").inspect(|held| assert!(holds.hold(&held.scope, [1].into_iter())))
}

pub(super) fn look(holds: &Holds, state: &MetaState) -> Result<(), String> {
    let missing: Vec<_> = holds.missing(&Scope::all(), state).into_iter().map(|(_, what)| what).collect();
    if missing.is_empty() { Ok(()) } else { Err(missing.join(", ")) }
}

fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
    let outcome = apply(state, MetaCommand { command: Some(command) });
    assert_eq!(outcome.error, "");
    outcome
}

/// A job of one worker, which waits for nobody.
fn with_job() -> MetaState {
    let mut state = MetaState::default();
    let definition = JobDefinition {
        name: "ml".into(),
        workers: 1,
        asynchronous: true,
        lease_ms: 10_000,
        ..Default::default()
    };
    run(&mut state, Command::CreateJob(CreateJob { definition: Some(definition) }));
    state
}

/// A new incarnation of the rank, which may be one more than there are.
fn join(state: &mut MetaState, rank: u32) -> WorkerIdentity {
    let nonce = vec![1 + rank as u8; 16].into();
    let join =
        JoinMetaJob { job: "ml".into(), rank, nonce, name: "w".into(), follows_splits: true, seating: None };
    run(state, Command::JoinJob(join)).worker.expect("an identity")
}

#[tokio::test]
async fn a_worker_that_joins_between_two_looks_is_waited_for_and_one_behind_the_last_shows() {
    let holds = Holds::default();
    let mut state = with_job();
    // As it is when each has joined.
    let [first, second, third] = [0, 1, 2].map(|rank| {
        let worker = join(&mut state, rank);
        (worker, Arc::new(state.clone()))
    });
    let _held = begin(&holds).expect("nothing is held");
    let looks = Cell::new(0);
    let now = || {
        let look = looks.replace(looks.get() + 1);
        match look {
            // In the middle of its step.
            0 => Arc::clone(&first.1),
            // It ends it, and the second has joined.
            1 => {
                assert!(holds.is_held_at_tick(&first.0, 0));
                Arc::clone(&second.1)
            }
            2 => {
                assert!(holds.is_held_at_tick(&second.0, 0));
                Arc::clone(&second.1)
            }
            // The third joins when all were seen to be held.
            _ => Arc::clone(&third.1),
        }
    };
    let held_at = holds
        .wait(&Scope::all(), now, || true, Instant::now() + PATIENCE)
        .await
        .expect("all are held in the end");
    assert!(looks.get() > 2, "the second worker is in the middle of a step");
    assert_eq!(places(&held_at), places(&second.1));
    assert_ne!(places(&held_at), places(&third.1), "nobody would notice that it came");
}

#[test]
fn a_worker_whose_rank_is_taken_between_two_looks_shows() {
    let mut state = with_job();
    join(&mut state, 0);
    let held_at = places(&state);
    // Another process: the same rank, at the same clock.
    let nonce = vec![9; 16].into();
    run(
        &mut state,
        Command::JoinJob(JoinMetaJob {
            job: "ml".into(),
            rank: 0,
            nonce,
            name: "w".into(),
            follows_splits: true,
            seating: None,
        }),
    );
    assert_ne!(places(&state), held_at);
}

/// The leadership went away and came back: what held the workers was forgotten elsewhere, and their incarnations are the same.
#[test]
fn who_was_held_before_is_not_taken_for_held_again() {
    let holds = Holds::default();
    let mut state = with_job();
    let worker = join(&mut state, 0);
    let held = begin(&holds).expect("nothing is held");
    assert!(holds.is_held_at_tick(&worker, 0));
    assert_eq!(look(&holds, &state), Ok(()));
    drop(held);
    let _held = begin(&holds).expect("nothing is held");
    assert!(look(&holds, &state).is_err(), "it may be in the middle of its next step");
    assert!(holds.is_held_at_tick(&worker, 0));
    assert_eq!(look(&holds, &state), Ok(()));
}

/// Its lease is over, and its process may run on: a shard refuses what it pushes once that was told that its session ended.
#[test]
fn a_worker_that_is_gone_is_waited_for_until_every_shard_was_told() {
    let holds = Holds::default();
    let mut state = with_job();
    let worker = join(&mut state, 0);
    let open = |nonce: &'static [u8], worker| {
        Command::OpenSession(OpenMetaSession {
            namespace: String::new(),
            nonce: nonce.into(),
            worker,
            follows_splits: true,
            is_late: false,
        })
    };
    let session = run(&mut state, open(b"its own", Some(worker))).session;
    run(&mut state, open(b"of no worker", None));
    let _held = begin(&holds).expect("nothing is held");
    run(&mut state, Command::EndWorker(EndWorker { worker: Some(worker), left: false }));
    let missing = look(&holds, &state).expect_err("a push of it may be in one cut and not in another");
    assert!(missing.contains("a session of a worker that is gone"), "{missing}");
    // What the meta leader records when the last shard has answered.
    run(&mut state, Command::ExpireSessions(ExpireSessions { sessions: vec![session] }));
    assert_eq!(look(&holds, &state), Ok(()));
}

#[tokio::test]
async fn who_leads_no_more_gives_up_before_its_time_is_over() {
    let holds = Holds::default();
    let mut state = with_job();
    join(&mut state, 0);
    let state = Arc::new(state);
    let _held = begin(&holds).expect("nothing is held");
    let looks = Cell::new(0);
    let leads = || looks.replace(looks.get() + 1) < 2;
    let held = holds.wait(&Scope::all(), || Arc::clone(&state), leads, Instant::now() + PATIENCE).await;
    let why = held.expect_err("the worker is in the middle of its step");
    assert!(why.contains("no longer the meta group's leader"), "{why}");
}

/// What it has pushed is in the rows, and its cursor is from before: after a restore it would push that again.
#[tokio::test]
async fn a_worker_at_a_barrier_in_the_middle_of_its_step_is_not_held_and_the_others_come_to_it() {
    let holds = Holds::default();
    let mut state = with_job();
    let [first, second] = [0, 1].map(|rank| join(&mut state, rank));
    let comes_to_barrier = |state: &mut MetaState, worker| {
        let tick = RecordTick { worker: Some(worker), clock: 0, barriers: 1, ..Default::default() };
        run(state, Command::Tick(tick));
    };
    let _held = begin(&holds).expect("nothing is held");
    assert!(holds.is_held_at_tick(&second, 0));
    let told = holds.over();
    comes_to_barrier(&mut state, first);
    holds.meets_in_mid_step(&first, 1, true);
    let missing = look(&holds, &state).expect_err("half of a step is in the rows");
    assert!(missing.contains("worker 0") && missing.contains("at a barrier for workers [1]"), "{missing}");
    // Neither would ever be held if the other were kept at the end of its step.
    assert!(missing.contains("worker 1"), "{missing}");
    tokio::time::timeout(PATIENCE, told).await.expect("it looks again whether it may go on");
    assert!(!holds.is_held_at_tick(&second, 0));

    comes_to_barrier(&mut state, second);
    for worker in [second, first] {
        holds.meets_in_mid_step(&worker, 1, false);
    }
    assert!(look(&holds, &state).is_err(), "both are in the middle of their steps");
    for worker in [first, second] {
        assert!(holds.is_held_at_tick(&worker, 1));
    }
    assert_eq!(look(&holds, &state), Ok(()));
    // Nobody waits there any more: whoever takes a rank that was left behind need not come there first.
    assert!(holds.is_held_at_tick(&WorkerIdentity { rank: 2, ..first }, 0));
}
