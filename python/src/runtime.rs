//! One tokio runtime a process, and waiting on it from Python.
//!
//! Invariants:
//! - The GIL is never held while a future is polled.
//! - A waiting call notices Ctrl-C (any Python signal handler that raises) within [`SIGNAL_POLL`].
//! - A runtime is used only in the process that made it: its threads do not survive a fork. The forked child makes its
//!   own; the parent's is left where it is, since touching it may wait for threads that are gone.
//!
//! Not here: what is waited for.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::driver::{Driver, Io};

/// How long a Ctrl-C may go unnoticed.
const SIGNAL_POLL: Duration = Duration::from_millis(50);

/// A call with more floats than this overlaps its copying with the I/O of the background thread.
const INLINE_FLOATS_MAX: usize = 1 << 20;

/// A call with fewer floats spends less time on them than on thread switches.
const SMALL_FLOATS_MAX: usize = 1 << 14;

struct Owned {
    pid: u32,
    driver: Arc<Driver>,
}

/// Not a mutex: a forked child must not find it locked.
static CURRENT: AtomicPtr<Owned> = AtomicPtr::new(std::ptr::null_mut());

/// The runtime of this process, made on first use and kept until the process ends.
///
/// # Errors
/// The threads could not be started.
pub(crate) fn runtime() -> PyResult<&'static Runtime> {
    Ok(&driver()?.runtime)
}

fn driver() -> PyResult<&'static Driver> {
    let pid = std::process::id();
    loop {
        let current = CURRENT.load(Ordering::Acquire);
        // SAFETY: a pointer stored here came from `Box::into_raw` and is never freed.
        if let Some(owned) = unsafe { current.as_ref() }
            && owned.pid == pid
        {
            return Ok(&owned.driver);
        }
        let driver = Driver::start()
            .map_err(|error| PyRuntimeError::new_err(format!("cannot start threads: {error}")))?;
        let made = Box::into_raw(Box::new(Owned { pid, driver }));
        if CURRENT.compare_exchange(current, made, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // Another thread of this process was first.
            // SAFETY: `made` came from `Box::into_raw` just now and nobody else has seen it.
            drop(unsafe { Box::from_raw(made) });
        }
    }
}

/// Waits for a future with the GIL released.
///
/// # Errors
/// What a Python signal handler raised meanwhile (`KeyboardInterrupt`); the future is dropped then.
pub(crate) fn wait<F>(py: Python<'_>, future: F) -> PyResult<F::Output>
where
    F: Future + Send,
    F::Output: Send,
{
    wait_with(py, Io::Background, future)
}

/// As [`wait`], but calls `meanwhile` first, while the future runs in the background.
pub(crate) fn wait_after<F>(py: Python<'_>, meanwhile: &Bound<'_, PyAny>, future: F) -> PyResult<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    // Dropping the set ends the future, as after an exception.
    let mut tasks = JoinSet::new();
    wait(py, async { drop(tasks.spawn(future)) })?;
    meanwhile.call0()?;
    let output = wait(py, tasks.join_next())?.and_then(Result::ok);
    output.ok_or_else(|| PyRuntimeError::new_err("a background task of the client has panicked"))
}

/// As [`wait`], for a call that moves this many floats and is complete when the future is.
pub(crate) fn transfer<F>(py: Python<'_>, floats: usize, future: F) -> PyResult<F::Output>
where
    F: Future<Output: Send> + Send,
{
    let io = match floats {
        ..SMALL_FLOATS_MAX => Io::Small,
        SMALL_FLOATS_MAX..INLINE_FLOATS_MAX => Io::Inline,
        _ => Io::Background,
    };
    wait_with(py, io, future)
}

fn wait_with<F: Future<Output: Send> + Send>(py: Python<'_>, io: Io, future: F) -> PyResult<F::Output> {
    let driver = driver()?;
    let mut future = pin!(future);
    loop {
        let polled = py.detach(|| {
            driver.block_on(io, async { tokio::time::timeout(SIGNAL_POLL, future.as_mut()).await })
        });
        match polled {
            Ok(output) => return Ok(output),
            // Outside of the runtime: a handler may call Evershard itself.
            Err(_) => py.check_signals()?,
        }
    }
}

/// Waits for a long poll outside the driver, where a call in progress would keep the training thread from doing its own I/O.
pub(crate) fn wait_apart<T: Send + 'static>(
    py: Python<'_>,
    call: impl Future<Output = Result<T, evershard::Error>> + Send + 'static,
) -> PyResult<T> {
    let (reply, replied) = std::sync::mpsc::sync_channel(1);
    runtime()?.spawn(async move { reply.send(call.await).is_ok() });
    let result = py.detach(move || replied.recv()).unwrap_or(Err(evershard::Error::Closed));
    result.map_err(|error| crate::errors::exception(py, error))
}
