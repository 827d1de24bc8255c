//! What becomes of a worker whose call was given up half-way: nothing of it is forgotten, and nothing comes in its place.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard::{ClientOptions, Error, ErrorKind, JobOptions, PartialPush, Table, Worker};

use crate::fake_jobs::Tick;
use crate::fake_node::{FakeNode, one_node, table};

async fn worker_of(table: &Table) -> Worker {
    let options = JobOptions { staleness: Some(1), ..JobOptions::default() };
    table.client().job("j", options).await.unwrap().worker(0).await.unwrap()
}

/// The node hears of the call and does not answer, and whoever made it stops waiting.
async fn given_up(node: &FakeNode, call: impl Future<Output = Result<(), Error>>) {
    node.state.jobs.is_silent.store(true, Ordering::SeqCst);
    tokio::select! {
        ended = call => panic!("{ended:?}"),
        () = node.state.jobs.unanswered.notified() => {}
    }
    node.state.jobs.is_silent.store(false, Ordering::SeqCst);
}

/// The ticks that came since this was asked last.
fn came_to(node: &FakeNode) -> Vec<Tick> {
    std::mem::take(&mut *node.state.jobs.ticks.lock())
}

fn tick(clock: u64, barriers: u64, cursor: &'static str) -> Tick {
    (clock, barriers, cursor.into())
}

#[tokio::test]
async fn a_push_that_failed_is_told_although_the_tick_that_heard_of_it_was_given_up() {
    let (mut node, table) = one_node().await;
    let mut worker = worker_of(&table).await;
    worker.push_begin(&table, &[1], &[1.0]).await.unwrap();
    node.content(1).await.fail(ErrorKind::UnknownTable);
    node.empty(1).await.fail(ErrorKind::Withdrawn);
    // It asks whether the worker is fenced before it tells.
    given_up(&node, worker.tick(b"one")).await;
    assert_eq!(worker.tick(b"one").await.unwrap_err().kind(), ErrorKind::UnknownTable);
    assert!(came_to(&node).is_empty(), "the step has ended without the push");
    worker.tick(b"one").await.unwrap();
    assert_eq!(came_to(&node), [tick(1, 0, "one")]);
}

#[tokio::test]
async fn what_was_given_up_may_be_recorded_and_is_made_again_before_anything_else() {
    let (node, table) = one_node().await;
    let mut worker = worker_of(&table).await;
    given_up(&node, worker.barrier()).await;
    worker.tick(b"one").await.unwrap();
    assert_eq!(came_to(&node), [tick(0, 1, ""), tick(0, 1, ""), tick(1, 1, "one")]);
    given_up(&node, worker.tick(b"two")).await;
    worker.tick(b"two").await.unwrap();
    assert_eq!(came_to(&node), [tick(2, 1, "two"), tick(2, 1, "two")], "the same call");
    given_up(&node, worker.tick(b"three")).await;
    worker.tick(b"four").await.unwrap();
    assert_eq!(came_to(&node), [tick(3, 1, "three"), tick(3, 1, "three"), tick(4, 1, "four")]);
    given_up(&node, worker.tick(b"five")).await;
    worker.barrier().await.unwrap();
    assert_eq!(came_to(&node), [tick(5, 1, "five"), tick(5, 1, "five"), tick(5, 2, "")]);
    assert_eq!((worker.clock(), worker.cursor()), (5, b"five".as_slice()));
}

#[tokio::test]
async fn who_has_pushed_since_a_tick_that_was_given_up_ends_another_step_with_the_same_cursor() {
    let (mut node, table) = one_node().await;
    let mut worker = worker_of(&table).await;
    given_up(&node, worker.tick(b"")).await;
    worker.push_begin(&table, &[1], &[1.0]).await.unwrap();
    node.content(1).await.apply(1);
    worker.tick(b"").await.unwrap();
    assert_eq!(came_to(&node), [tick(1, 0, ""), tick(1, 0, ""), tick(2, 0, "")]);
    assert_eq!(worker.clock(), 2);
}

async fn partial(call: impl Future<Output = Result<(), Error>>) -> PartialPush {
    match call.await {
        Err(Error::PartialPush(partial)) => *partial,
        other => panic!("{other:?}"),
    }
}

/// A tick that nobody answered is made again as it was. One that waited for a push in vain is not: the step would lack it.
#[tokio::test]
async fn a_push_that_was_never_sent_does_not_read_as_a_tick_without_an_answer() {
    let mut node = FakeNode::start().await;
    let options = ClientOptions {
        deadline: Duration::from_millis(600),
        attempt_timeout: Duration::from_mins(1),
        pushes_in_flight: 1,
        ..ClientOptions::default()
    };
    let table = table(&[&node], 1, 1, options).await;
    let mut worker = worker_of(&table).await;
    worker.push_begin(&table, &[1], &[1.0]).await.unwrap();
    worker.push_begin(&table, &[3, 2, 3], &[1.0; 3]).await.unwrap();
    let unanswered = node.content(1).await;
    let sent = partial(worker.tick(b"one")).await;
    assert_eq!((sent.unknown.as_slice(), sent.refused.len()), (&[1][..], 0));
    let never_sent = partial(worker.tick(b"one")).await;
    assert_eq!((never_sent.refused.as_slice(), never_sent.unknown.len()), (&[2, 3][..], 0));
    assert!(came_to(&node).is_empty(), "the step has ended without the pushes");
    unanswered.apply(1);
    sent.retry().expect("it can be retried").wait().await.unwrap();
    worker.tick(b"one").await.unwrap();
    assert_eq!(came_to(&node), [tick(1, 0, "one")]);
}

#[tokio::test]
async fn who_waits_no_more_has_come_to_where_it_would_wait() {
    let (node, table) = one_node().await;
    let mut worker = worker_of(&table).await;
    node.state.jobs.waits.store(true, Ordering::SeqCst);
    worker.waits_no_more().store(true, Ordering::SeqCst);
    assert_matches!(worker.tick(b"one").await, Err(Error::Closed));
    assert_eq!(came_to(&node), [tick(1, 0, "one")]);
}

/// A checkpoint must not find it there.
#[tokio::test]
async fn who_has_pushed_since_its_last_tick_says_so_at_a_barrier() {
    let (mut node, table) = one_node().await;
    let mut worker = worker_of(&table).await;
    let jobs = node.state.jobs.clone();
    let said = || jobs.is_in_mid_step.load(Ordering::SeqCst);
    worker.barrier().await.unwrap();
    assert!(!said(), "nothing was pushed");
    worker.push_begin(&table, &[1], &[1.0]).await.unwrap();
    node.content(1).await.apply(1);
    for _ in 0..2 {
        worker.barrier().await.unwrap();
        assert!(said());
    }
    worker.tick(b"one").await.unwrap();
    assert!(!said(), "the step is over");
    worker.barrier().await.unwrap();
    assert!(!said());
    // What is pushed after a tick that was given up belongs to the next step.
    given_up(&node, worker.tick(b"two")).await;
    worker.push_begin(&table, &[1], &[1.0]).await.unwrap();
    node.content(2).await.apply(2);
    worker.barrier().await.unwrap();
    assert!(said());
}
