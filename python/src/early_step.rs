//! The result of a BSP step whose tick is in flight.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use evershard::early_step;
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::parts::{Ids, Rows};
use crate::process_bound::ProcessBound;
use crate::rows_ahead::RowsAhead;
use crate::runtime::wait;
use crate::table_handle::TableHandle;

#[derive(FromPyObject)]
enum Wanted<'py> {
    Started(Py<RowsAhead>),
    New(Py<TableHandle>, Ids<'py>),
}

/// See the module.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct EarlyStep {
    step: ProcessBound<early_step::EarlyStep>,
    is_cancelled: watch::Sender<bool>,
    /// Set once rows are pulled ahead, to whether a shard has waited for the commit.
    ahead: OnceLock<Arc<AtomicBool>>,
}

impl EarlyStep {
    pub(crate) fn new(step: early_step::EarlyStep) -> Self {
        EarlyStep {
            step: ProcessBound::new(step),
            is_cancelled: watch::Sender::new(false),
            ahead: OnceLock::new(),
        }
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

    /// Ends all pulls, because the tick will not be sent or has failed.
    fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Returns at once. Has these pulls continue with the result of the step.
    fn pull_ahead(&self, py: Python<'_>, started: Vec<Py<RowsAhead>>) -> PyResult<()> {
        let (step, waited) = (self.step.get()?.clone(), Arc::clone(self.ahead.get_or_init(Arc::default)));
        let pulls = started.iter().map(|ahead| ahead.get().extend()).collect::<PyResult<Vec<_>>>()?;
        let cancelled = self.unless_cancelled(std::future::pending::<()>());
        let pull = async move {
            let (mut copies, mut senders) = (Vec::new(), Vec::new());
            for (pull, sender) in pulls {
                if let Ok((copy, _)) = pull.await {
                    copies.push(copy);
                    senders.push(sender);
                }
            }
            tokio::select! {
                has_waited = step.pull_ahead(&mut copies) => waited.store(has_waited, Ordering::Relaxed),
                _ = cancelled => {}
            }
            for (sender, copy) in senders.into_iter().zip(copies) {
                // Nobody may want these rows any more.
                let _ = sender.send((copy, false));
            }
        };
        wait(py, async { drop(tokio::spawn(pull)) })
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
            pulls.push(match request {
                Wanted::Started(ahead) => {
                    if probed.is_none() && ahead.get().is_extended() {
                        probed = Some(ahead.get().table()?.clone());
                    }
                    ahead.get().take_pull()?
                }
                Wanted::New(table, ids) => RowsAhead::unstarted(table.get().table()?, ids.as_slice()?),
            });
        }
        // The later micro-batches of a step were not pulled ahead.
        let ahead = self.ahead.get().filter(|_| probed.is_some()).cloned();
        let pull = async move {
            // Another client may have written since the rows were pulled ahead.
            let indexes = match &probed {
                Some(table) => step.indexes(table).await.ok()?,
                None => BTreeMap::new(),
            };
            let mut copies = Vec::with_capacity(pulls.len());
            for pull in pulls {
                copies.push(pull.await.ok()?.0);
            }
            let (rows, waited) = step.pull(copies, &indexes).await.ok()?;
            Some((rows, waited || ahead.is_some_and(|waited| waited.load(Ordering::Relaxed))))
        };
        let pull = self.unless_cancelled(pull);
        let pulled = if let Some(meanwhile) = meanwhile {
            // Dropping the set ends the pull, as after an exception.
            let mut tasks = JoinSet::new();
            wait(py, async { drop(tasks.spawn(pull)) })?;
            meanwhile.call0()?;
            wait(py, tasks.join_next())?.and_then(Result::ok).flatten().flatten()
        } else {
            wait(py, pull)?.flatten()
        };
        let array = |rows| PyArray1::from_vec(py, rows);
        Ok(pulled.map(|(rows, waited)| (rows.into_iter().map(array).collect(), waited)))
    }
}
