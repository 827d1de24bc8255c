//! Decides which thread runs the client's sockets and timers.
//!
//! Normally a background thread does. A short call that is the only one in progress runs them on the calling thread
//! instead. That saves two thread switches per request, and all of its requests to a node leave in one frame. The
//! background thread takes over again when another call needs it, or after [`GRACE`] without a call. A small call
//! that is not the only one runs entirely on the thread that has the sockets.

use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// The longest time that background work, such as a heartbeat, waits after an inline call.
const GRACE: Duration = Duration::from_millis(20);
/// For this long after a background call, which may have left a push in flight, there is no such wait.
const EAGER: Duration = Duration::from_secs(1);

/// Where a call's I/O should run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Io {
    /// On the calling thread if possible. For calls that compute only briefly and leave no work behind.
    Inline,
    /// The same for a call with almost no computation. If other calls are in progress, all of it runs on the thread that
    /// does their I/O, and the caller is woken once instead of for every reply.
    Small,
    Background,
}

type Task<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

#[derive(Default)]
struct State {
    calls: usize,
    is_inline: bool,
    is_background_running: bool,
    /// The background thread waits until then, because the next inline call is likely to come first.
    reserved_until: Option<Instant>,
    background_call_at: Option<Instant>,
}

pub(crate) struct Driver {
    pub(crate) runtime: Runtime,
    state: Mutex<State>,
    resume: Condvar,
    pause: Notify,
}

impl Driver {
    /// Starts the background thread, which runs until the process ends.
    pub(crate) fn start() -> std::io::Result<Arc<Self>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let driver = Arc::new(Driver {
            runtime,
            state: Mutex::default(),
            resume: Condvar::new(),
            pause: Notify::new(),
        });
        let background = Arc::clone(&driver);
        std::thread::Builder::new().name("evershard".into()).spawn(move || background.run())?;
        Ok(driver)
    }

    pub(crate) fn block_on<F: Future<Output: Send> + Send>(&self, io: Io, future: F) -> F::Output {
        let call = Call::begin(self, io);
        if !call.is_inline && io == Io::Small {
            return self.delegate(future);
        }
        if !call.is_inline {
            return self.runtime.handle().block_on(future);
        }
        self.runtime.block_on(async {
            let output = future.await;
            // tokio defers the wakers of whatever ran out of budget, and drops them if `block_on` returns first. The rest of
            // a call that is resumed later would then never be woken.
            tokio::task::yield_now().await;
            output
        })
    }

    /// Runs `future` as a task and waits for it. With 32 worker threads, this saves about a quarter of the
    /// client's CPU time in a BSP step.
    fn delegate<F: Future<Output: Send> + Send>(&self, future: F) -> F::Output {
        let mut output = None;
        let task: Task<'_> = Box::pin(async { output = Some(future.await) });
        // SAFETY: only the lifetime changes. The task is spawned inside `block_on`, which returns when the task has ended
        // and its future was dropped. Nothing else is polled there, so nothing can unwind earlier.
        let task = unsafe { std::mem::transmute::<Task<'_>, Task<'static>>(task) };
        if let Err(error) = self.runtime.handle().block_on(async { tokio::spawn(task).await }) {
            std::panic::resume_unwind(error.into_panic());
        }
        output.expect("the task has ended")
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        loop {
            let mut state = self.state();
            let reserved =
                state.reserved_until.and_then(|until| until.checked_duration_since(Instant::now()));
            let wait = if state.is_inline { Some(GRACE) } else { reserved };
            state.is_background_running = wait.is_none();
            if let Some(wait) = wait {
                drop(self.resume.wait_timeout(state, wait));
            } else {
                drop(state);
                self.runtime.block_on(self.pause.notified());
            }
        }
    }
}

/// A call in progress.
struct Call<'a> {
    driver: &'a Driver,
    is_inline: bool,
}

impl<'a> Call<'a> {
    fn begin(driver: &'a Driver, io: Io) -> Self {
        let mut state = driver.state();
        let is_inline = io != Io::Background && state.calls == 0;
        state.calls += 1;
        state.is_inline |= is_inline;
        state.reserved_until = None;
        match (state.is_inline, state.is_background_running) {
            (true, true) => driver.pause.notify_one(),
            (false, false) => driver.resume.notify_one(),
            _ => {}
        }
        Call { driver, is_inline }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut state = self.driver.state();
        state.calls -= 1;
        if self.is_inline {
            state.is_inline = false;
            if state.calls == 0 && state.background_call_at.is_none_or(|at| at.elapsed() > EAGER) {
                state.reserved_until = Some(Instant::now() + GRACE);
            } else {
                self.driver.resume.notify_one();
            }
        } else {
            state.background_call_at = Some(Instant::now());
        }
    }
}
