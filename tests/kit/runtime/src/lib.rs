//! A runtime for Raft groups in which the same seed gives the same run: tokio on one thread, with its clock paused.
//!
//! Time advances only when every task waits, so a simulated minute takes milliseconds. Two parts of tokio are replaced:
//! its timers are too coarse (`clock`), and its watch channel wakes receivers in a random order (`watch`).

mod clock;
mod watch;

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::time::Duration;

pub use clock::SimInstant;
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// A run that takes this much simulated time waits for something that will not happen.
const RUN_MAX: Duration = Duration::from_hours(10);

/// Which task was polled when. Two runs with equal traces made the same scheduling decisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Trace {
    /// Tasks spawned.
    pub tasks: u64,
    /// Polls of those tasks.
    pub polls: u64,
    digest: u64,
}

thread_local! {
    static TRACE: Cell<Trace> = Cell::default();
    static NEXT_SEED: Cell<u64> = const { Cell::new(0) };
}

fn note_spawn() -> u64 {
    let trace = TRACE.get();
    TRACE.set(Trace { tasks: trace.tasks + 1, ..trace });
    trace.tasks
}

fn note_poll(task: u64) {
    const MULTIPLIER: u64 = 0x0100_0000_01b3;
    let trace = TRACE.get();
    let digest = [task, SimInstant::now().micros()]
        .into_iter()
        .fold(trace.digest, |digest, word| (digest ^ word).wrapping_mul(MULTIPLIER));
    TRACE.set(Trace { polls: trace.polls + 1, digest, ..trace });
}

/// See the crate.
#[derive(Debug)]
pub struct SimRuntime {
    seed: u64,
    trace: Trace,
}

impl SimRuntime {
    /// A runtime whose random numbers follow from `seed`.
    #[must_use]
    pub fn with_seed(seed: u64) -> Self {
        Self { seed, trace: Trace::default() }
    }

    /// The trace of the last `block_on`.
    #[must_use]
    pub fn trace(&self) -> Trace {
        self.trace
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = SimInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::OrderedWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let task = note_spawn();
        tokio::spawn(async move {
            let mut future = pin!(future);
            poll_fn(|context| {
                note_poll(task);
                future.as_mut().poll(context)
            })
            .await
        })
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(clock::on_tokios_clock(duration))
    }

    fn sleep_until(deadline: SimInstant) -> Self::Sleep {
        Self::sleep(deadline - SimInstant::now())
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(clock::on_tokios_clock(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: SimInstant, future: F) -> Self::Timeout<R, F> {
        Self::timeout(deadline - SimInstant::now(), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(NEXT_SEED.replace(NEXT_SEED.get().wrapping_add(1)))
    }

    fn new(_threads: usize) -> Self {
        Self::with_seed(0)
    }

    /// Tasks that are still running at the end are dropped.
    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        TRACE.take();
        NEXT_SEED.set(self.seed.rotate_left(32));
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime without I/O");
        let output = runtime.block_on(async {
            clock::start();
            tokio::time::timeout(clock::on_tokios_clock(RUN_MAX), future).await
        });
        self.trace = TRACE.get();
        output.expect("the simulation is stuck")
    }

    /// Runs `work` at once: another thread would finish at an arbitrary moment.
    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(work()))
    }
}
