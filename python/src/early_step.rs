//! The result of a BSP step whose tick is in flight.

use evershard::early_step::{self, LogEnds};
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::sync::watch;

use crate::parts::{Ids, Rows};
use crate::process_bound::ProcessBound;
use crate::rows_ahead::{Fetched, RowsAhead};
use crate::runtime::{wait, wait_after};
use crate::table_handle::TableHandle;

#[derive(FromPyObject)]
enum Wanted<'py> {
    Started(Py<RowsAhead>),
    New(Py<TableHandle>, Ids<'py>),
}

impl Wanted<'_> {
    fn into_ahead(self, py: Python<'_>) -> PyResult<Py<RowsAhead>> {
        match self {
            Wanted::Started(ahead) => Ok(ahead),
            Wanted::New(table, ids) => {
                Py::new(py, RowsAhead::unstarted(table.get().table()?, ids.as_slice()?))
            }
        }
    }
}

/// See the module.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct EarlyStep {
    step: ProcessBound<early_step::EarlyStep>,
    is_cancelled: watch::Sender<bool>,
}

impl EarlyStep {
    pub(crate) fn new(step: early_step::EarlyStep) -> Self {
        EarlyStep { step: ProcessBound::new(step), is_cancelled: watch::Sender::new(false) }
    }

    /// Yields `None` if the step is cancelled first.
    fn unless_cancelled<F: Future>(&self, work: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        let mut cancelled = self.is_cancelled.subscribe();
        async move {
            tokio::select! {
                biased;
                Ok(()) = async { cancelled.wait_for(|is_cancelled| *is_cancelled).await.map(drop) } => None,
                done = work => Some(done),
            }
        }
    }
}

#[pymethods]
impl EarlyStep {
    /// Returns at once.
    fn announce(&self, py: Python<'_>) -> PyResult<()> {
        let step = self.step.get()?.clone();
        wait(py, async { drop(tokio::spawn(async move { step.announce().await })) })
    }

    /// Returns at once.
    fn repeat(&self, py: Python<'_>) -> PyResult<()> {
        let step = self.step.get()?.clone();
        let repeat = self.unless_cancelled(async move { step.repeat().await });
        wait(py, async { drop(tokio::spawn(repeat)) })
    }

    /// Ends all pulls, because the tick will not be sent or has failed.
    fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Follows a tick that has succeeded.
    fn confirm(&self) -> PyResult<()> {
        self.step.get()?.confirm();
        Ok(())
    }

    /// Returns at once, with pulls of the step's result. They replace those among the requests.
    fn pull_ahead(&self, py: Python<'_>, requests: Vec<Wanted<'_>>) -> PyResult<Vec<RowsAhead>> {
        let step = self.step.get()?.clone();
        let mut pulls = Vec::with_capacity(requests.len());
        let mut successors = Vec::with_capacity(requests.len());
        for request in requests {
            let earlier = request.into_ahead(py)?;
            let (successor, sender) = earlier.get().successor(&step)?;
            pulls.push((earlier.get().take_pull()?, sender));
            successors.push(successor);
        }
        let cancelled = self.unless_cancelled(std::future::pending::<()>());
        let pull = async move {
            let (mut copies, mut senders) = (Vec::new(), Vec::new());
            for (pull, sender) in pulls {
                if let Ok(fetched) = pull.await {
                    copies.push(fetched.copy);
                    senders.push(sender);
                }
            }
            let has_waited = tokio::select! {
                has_waited = step.pull_ahead(&mut copies) => has_waited,
                _ = cancelled => false,
            };
            for (sender, copy) in senders.into_iter().zip(copies) {
                // Nobody may want these rows any more.
                let _ = sender.send(Fetched::new(copy, false, has_waited));
            }
        };
        wait(py, async { drop(tokio::spawn(pull)) })?;
        Ok(successors)
    }

    /// The rows of each request, and whether they waited for the commit. After `None`, the caller waits for the tick and pulls
    /// again, which also reports any error that lasts. `meanwhile` is called while the rows are on their way.
    #[pyo3(signature = (requests, meanwhile=None))]
    fn pull<'py>(
        &self,
        py: Python<'py>,
        requests: Vec<Wanted<'py>>,
        meanwhile: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Option<(Vec<Rows<'py>>, bool)>> {
        let (step, mut pulls) = (self.step.get()?.clone(), Vec::with_capacity(requests.len()));
        let mut probed = None;
        for request in requests {
            let ahead = request.into_ahead(py)?;
            let ahead = ahead.get();
            if probed.is_none() && ahead.after()?.is_some_and(|own| own.identity() == step.identity()) {
                probed = Some(ahead.table()?.clone());
            }
            pulls.push(ahead.take_pull()?);
        }
        let pull = async move {
            // Another client may have written since the rows were pulled ahead.
            let ends = match &probed {
                Some(table) => LogEnds::of(table, Some(step.identity())).await.ok()?,
                None => LogEnds::default(),
            };
            let mut copies = Vec::with_capacity(pulls.len());
            let mut has_waited = false;
            for pull in pulls {
                let mut fetched = pull.await.ok()?;
                if step.is_current(&fetched.copy, &ends) {
                    fetched.release_output();
                }
                has_waited |= fetched.has_waited && probed.is_some();
                copies.push(fetched.copy);
            }
            let (rows, waited) = step.pull(copies, &ends).await.ok()?;
            Some((rows, waited || has_waited))
        };
        let pull = self.unless_cancelled(pull);
        let pulled = match meanwhile {
            Some(meanwhile) => wait_after(py, &meanwhile, pull)?.flatten(),
            None => wait(py, pull)?.flatten(),
        };
        let array = |rows| PyArray1::from_vec(py, rows);
        Ok(pulled.map(|(rows, waited)| (rows.into_iter().map(array).collect(), waited)))
    }
}
