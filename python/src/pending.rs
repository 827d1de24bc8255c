//! Pushes under way, seen from Python.
//!
//! Invariant: a push that was begun is settled by a task of its own, whether or not anybody waits, so a wait that Ctrl-C
//! interrupted can be repeated and tells the same. So can a retry.
//!
//! Not here: how a push is settled (tools/client).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use evershard::{Error, PushHandle};
use pyo3::prelude::*;
use tokio::sync::{Notify, watch};

use crate::errors::{InvalidArgument, exception};
use crate::process_bound::ProcessBound;
use crate::runtime::{runtime, wait};

/// How long the second stage of a push gives way to the lookup that waited for the first.
const PAUSE_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct Progress {
    are_urgent_rows_applied: bool,
    outcome: Option<Result<(), Error>>,
}

/// A push that was begun. `wait()` returns when a quorum has all of it, or raises; it may be called again.
#[pyclass(frozen, module = "evershard")]
#[derive(Debug)]
pub(crate) struct PendingPush {
    progress: ProcessBound<watch::Receiver<Progress>>,
    /// Ends the pause between the stages.
    awaited: Arc<Notify>,
    /// Whether a caller was told the outcome. [`Unseen`] shares it.
    is_seen: Arc<AtomicBool>,
}

impl PendingPush {
    /// Settles the push in the background.
    ///
    /// # Errors
    /// The runtime cannot start.
    pub(crate) fn new(handle: PushHandle) -> PyResult<Self> {
        let (sender, receiver) = watch::channel(Progress::default());
        let pending = PendingPush {
            progress: ProcessBound::new(receiver),
            awaited: Arc::default(),
            is_seen: Arc::default(),
        };
        let awaited = Arc::clone(&pending.awaited);
        runtime()?.spawn(async move {
            let pause = async {
                sender.send_modify(|progress| progress.are_urgent_rows_applied = true);
                let _ = tokio::time::timeout(PAUSE_MAX, awaited.notified()).await;
            };
            let outcome = handle.wait_in_stages(pause).await.map(|_| ());
            sender.send_modify(|progress| progress.outcome = Some(outcome));
        });
        Ok(pending)
    }

    /// Waits for what becomes of the push.
    ///
    /// # Errors
    /// What a signal handler raised meanwhile: it may be waited for again. A forked child.
    fn settled(&self, py: Python<'_>) -> PyResult<Result<(), Error>> {
        wait(py, self.outcome()?)
    }

    /// # Errors
    /// This is a forked child.
    pub(crate) fn outcome(&self) -> PyResult<impl Future<Output = Result<(), Error>> + use<>> {
        let mut receiver = self.progress.get()?.clone();
        self.awaited.notify_one();
        Ok(async move {
            match receiver.wait_for(|progress| progress.outcome.is_some()).await {
                Ok(progress) => progress.outcome.clone().unwrap_or(Ok(())),
                Err(_) => Err(Error::Closed),
            }
        })
    }
}

#[pymethods]
impl PendingPush {
    /// Waits until a quorum of replicas has the push; raises what went wrong.
    fn wait(&self, py: Python<'_>) -> PyResult<()> {
        let outcome = self.settled(py)?;
        self.is_seen.store(true, Ordering::Relaxed);
        outcome.map_err(|error| exception(py, error))
    }

    /// Whether `wait()` would return (or raise) at once.
    fn done(&self) -> PyResult<bool> {
        Ok(self.progress.get()?.borrow().outcome.is_some())
    }

    /// Waits for the first stage. False if the whole push has ended instead.
    fn _wait_for_urgent_rows(&self, py: Python<'_>) -> PyResult<bool> {
        let mut receiver = self.progress.get()?.clone();
        wait(py, async move {
            let has_moved =
                |progress: &Progress| progress.are_urgent_rows_applied || progress.outcome.is_some();
            receiver.wait_for(has_moved).await.is_ok_and(|progress| progress.outcome.is_none())
        })
    }
}

/// A connection's asynchronous pushes whose outcome no caller knows yet, the oldest first.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug, Default)]
pub(crate) struct Unseen {
    pushes: Mutex<VecDeque<PendingPush>>,
}

impl Unseen {
    fn pushes(&self) -> MutexGuard<'_, VecDeque<PendingPush>> {
        self.pushes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl Unseen {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn add(&self, push: &PendingPush) -> PyResult<()> {
        let progress = ProcessBound::new(push.progress.get()?.clone());
        self.pushes().push_back(PendingPush {
            progress,
            awaited: push.awaited.clone(),
            is_seen: push.is_seen.clone(),
        });
        Ok(())
    }

    /// Forgets the oldest pushes that have ended, and raises the error of one whose handle was dropped.
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        let mut pushes = self.pushes();
        while let Some(oldest) = pushes.pop_front() {
            let outcome = oldest.progress.get()?.borrow().outcome.clone();
            match outcome {
                None => {
                    pushes.push_front(oldest);
                    break;
                }
                Some(Err(error)) if !oldest.is_seen.load(Ordering::Relaxed) => {
                    if Arc::strong_count(&oldest.is_seen) > 1 {
                        // Its caller may still wait for it.
                        pushes.push_back(oldest);
                        break;
                    }
                    drop(pushes);
                    return Err(exception(py, error));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Waits for all pushes, and raises the first error that no caller was told.
    fn settle(&self, py: Python<'_>) -> PyResult<()> {
        let pushes = std::mem::take(&mut *self.pushes());
        let mut outcome = Ok(());
        for push in pushes.iter().filter(|push| !push.is_seen.load(Ordering::Relaxed)) {
            outcome = outcome.and(push.settled(py)?);
        }
        outcome.map_err(|error| exception(py, error))
    }
}

/// Makes the process exit with status 1, after all of Python's exit handlers. Those cannot change the status.
#[pyfunction]
pub(crate) fn fail_at_exit() {
    extern "C" fn exit() {
        std::process::exit(1);
    }
    // SAFETY: the caller holds the GIL, and `exit` uses nothing of the interpreter, which has ended by then.
    unsafe { pyo3::ffi::Py_AtExit(Some(exit)) };
}

/// What `PartialPush.retry()` goes on with.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Resume {
    /// `None` once its outcome was told, or while somebody waits for it.
    retry: ProcessBound<Mutex<Option<Retry>>>,
}

#[derive(Debug)]
enum Retry {
    NotBegun(Box<PushHandle>),
    /// Whoever waited for it was interrupted.
    Begun(PendingPush),
}

impl Resume {
    pub(crate) fn new(handle: PushHandle) -> Self {
        Resume { retry: ProcessBound::new(Mutex::new(Some(Retry::NotBegun(Box::new(handle))))) }
    }
}

#[pymethods]
impl Resume {
    /// Sends again what was not acknowledged, under its old numbers, and waits.
    fn retry(&self, py: Python<'_>) -> PyResult<()> {
        let place = self.retry.get()?;
        let taken = place.lock().unwrap_or_else(PoisonError::into_inner).take();
        let pending = match taken {
            Some(Retry::NotBegun(handle)) => PendingPush::new(*handle)?,
            Some(Retry::Begun(pending)) => pending,
            None => {
                return Err(InvalidArgument::new_err(
                    "this push was retried already: if the retry failed, call retry() on the error that it \
                     raised",
                ));
            }
        };
        match pending.settled(py) {
            Ok(outcome) => outcome.map_err(|error| exception(py, error)),
            Err(interrupted) => {
                *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(Retry::Begun(pending));
                Err(interrupted)
            }
        }
    }
}
