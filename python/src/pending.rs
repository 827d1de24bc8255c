//! Pushes under way, seen from Python.
//!
//! Invariant: a push that was begun is settled by a task of its own, whether or not anybody waits, so a wait that Ctrl-C
//! interrupted can be repeated and tells the same. So can a retry.
//!
//! Not here: how a push is settled (tools/client).

use std::sync::{Mutex, PoisonError};

use evershard::{Error, PushHandle};
use pyo3::prelude::*;
use tokio::sync::watch;

use crate::errors::{InvalidArgument, exception};
use crate::process_bound::ProcessBound;
use crate::runtime::{runtime, wait};

type Outcome = Option<Result<(), Error>>;

/// A push that was begun. `wait()` returns when a quorum has all of it, or raises; it may be called again.
#[pyclass(frozen, module = "evershard")]
#[derive(Debug)]
pub(crate) struct PendingPush {
    outcome: ProcessBound<watch::Receiver<Outcome>>,
}

impl PendingPush {
    /// Settles the push in the background.
    ///
    /// # Errors
    /// The runtime cannot start.
    pub(crate) fn new(handle: PushHandle) -> PyResult<Self> {
        let (sender, receiver) = watch::channel(None);
        runtime()?.spawn(async move {
            let outcome = handle.wait().await.map(|_| ());
            sender.send_replace(Some(outcome));
        });
        Ok(PendingPush { outcome: ProcessBound::new(receiver) })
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
        let mut receiver = self.outcome.get()?.clone();
        Ok(async move {
            match receiver.wait_for(Option::is_some).await {
                Ok(outcome) => outcome.clone().unwrap_or(Ok(())),
                Err(_) => Err(Error::Closed),
            }
        })
    }
}

#[pymethods]
impl PendingPush {
    /// Waits until a quorum of replicas has the push; raises what went wrong.
    fn wait(&self, py: Python<'_>) -> PyResult<()> {
        self.settled(py)?.map_err(|error| exception(py, error))
    }

    /// Whether `wait()` would return (or raise) at once.
    fn done(&self) -> PyResult<bool> {
        Ok(self.outcome.get()?.borrow().is_some())
    }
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
                    "this push was retried already: the new error, if any, can be",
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
