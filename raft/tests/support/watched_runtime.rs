//! The simulated runtime, with somebody who watches: it is called after every event.
//!
//! One thread polls one task at a time. So an event is one poll of a task, and there is no moment between two of them that anybody could see.
//! Groups that run on [`Watched`] spawn all of their tasks with it. Those that other code spawns with `SimRuntime` beside them are not watched: they
//! change a replica only through its own tasks. The exception is whoever writes to its disk, and says so ([`event`]).
//!
//! The order of tasks, time and random numbers are those of `SimRuntime`: watching changes no run.
//!
//! Not here: what is looked at (`lookout`).

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use evershard_raft::Runtime;
use evershard_test_runtime::SimRuntime;

/// Whoever wants to see every state that there is.
pub trait Watcher {
    /// Something has happened. It must not panic: it is called by the task that did it.
    fn look(&self);
}

thread_local! {
    static WATCHER: RefCell<Option<Weak<dyn Watcher>>> = const { RefCell::new(None) };
}

/// From here on this one is called, as long as it lives, for whatever happens on this thread.
pub fn watch(watcher: Weak<dyn Watcher>) {
    WATCHER.set(Some(watcher));
}

/// Something has happened.
pub fn event() {
    let watcher = WATCHER.with_borrow(|watcher| watcher.as_ref().and_then(Weak::upgrade));
    if let Some(watcher) = watcher {
        watcher.look();
    }
}

/// See the module.
#[derive(Debug)]
pub struct Watched(SimRuntime);

// `Send` stands for openraft's `OptionalSend`, which is the same here and has no name outside of the raft crate.
impl Runtime for Watched {
    type JoinError = <SimRuntime as Runtime>::JoinError;
    type JoinHandle<T: Send + 'static> = <SimRuntime as Runtime>::JoinHandle<T>;
    type Sleep = <SimRuntime as Runtime>::Sleep;
    type Instant = <SimRuntime as Runtime>::Instant;
    type TimeoutError = <SimRuntime as Runtime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <SimRuntime as Runtime>::Timeout<R, T>;
    type ThreadLocalRng = <SimRuntime as Runtime>::ThreadLocalRng;
    type Mpsc = <SimRuntime as Runtime>::Mpsc;
    type Watch = <SimRuntime as Runtime>::Watch;
    type Oneshot = <SimRuntime as Runtime>::Oneshot;
    type Mutex<T: Send + 'static> = <SimRuntime as Runtime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        SimRuntime::spawn(async move {
            let mut future = pin!(future);
            poll_fn(|context| {
                let polled = future.as_mut().poll(context);
                event();
                polled
            })
            .await
        })
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        SimRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        SimRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        SimRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        SimRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        SimRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SimRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(SimRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        SimRuntime::spawn_blocking(work)
    }
}
