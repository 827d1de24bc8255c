//! The result of a BSP step whose tick is in flight.

use evershard::early_step;
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::sync::watch;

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
}

impl EarlyStep {
    pub(crate) fn new(step: early_step::EarlyStep) -> Self {
        EarlyStep { step: ProcessBound::new(step), is_cancelled: watch::Sender::new(false) }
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

    /// The rows of each request, and whether they waited for the commit. After `None`, the caller waits for the tick and pulls
    /// again, which also reports any error that lasts.
    fn pull<'py>(
        &self,
        py: Python<'py>,
        requests: Vec<Wanted<'py>>,
    ) -> PyResult<Option<(Vec<Rows<'py>>, bool)>> {
        let (step, mut pulls) = (self.step.get()?, Vec::with_capacity(requests.len()));
        for request in requests {
            pulls.push(match request {
                Wanted::Started(ahead) => ahead.get().take_pull()?,
                Wanted::New(table, ids) => RowsAhead::unstarted(table.get().table()?, ids.as_slice()?),
            });
        }
        let pull = async move {
            let mut copies = Vec::with_capacity(pulls.len());
            for pull in pulls {
                copies.push(pull.await.ok()?.0);
            }
            step.pull(copies).await.ok()
        };
        let mut cancelled = self.is_cancelled.subscribe();
        let cancelled = async move { cancelled.wait_for(|is_cancelled| *is_cancelled).await.is_ok() };
        let pulled = wait(py, async {
            tokio::select! {
                biased;
                _ = cancelled => None,
                pulled = pull => pulled,
            }
        })?;
        let array = |rows| PyArray1::from_vec(py, rows);
        Ok(pulled.map(|(rows, waited)| (rows.into_iter().map(array).collect(), waited)))
    }
}
