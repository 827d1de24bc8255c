//! Rows that are pulled in the background for a later step.

use std::sync::{Arc, Mutex, PoisonError};

use evershard::early_step::{EarlyStep, LogEnds};
use evershard::{CachedRows, Error, Table};
use futures_util::future::join_all;
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::sync::oneshot;

use crate::errors::{InvalidArgument, exception};
use crate::lookups::{OwnedPooling, Pooled};
use crate::parts::{Ids, Rows};
use crate::pending::PendingPush;
use crate::process_bound::ProcessBound;
use crate::runtime::{transfer, wait, wait_after};
use crate::table_handle::TableHandle;

/// The result of a pull in the background.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) copy: CachedRows,
    is_complete: bool,
    /// Whether a shard has waited for the commit of a step.
    pub(crate) has_waited: bool,
    /// The lookup's output as made from `copy`, and where it goes if that needs no refresh.
    output: Option<(Pooled, OutputSlot)>,
}

impl Fetched {
    pub(crate) fn new(copy: CachedRows, is_complete: bool, has_waited: bool) -> Self {
        Fetched { copy, is_complete, has_waited, output: None }
    }

    /// The copy has turned out to be current.
    pub(crate) fn release_output(&mut self) {
        if let Some((pooled, slot)) = self.output.take() {
            *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(pooled);
        }
    }
}

type OutputSlot = Arc<Mutex<Option<Pooled>>>;

/// It ends by the client's deadline, also if nobody takes the rows.
type Pull = oneshot::Receiver<Fetched>;

/// A pull of one table that was started early.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct RowsAhead {
    floats: usize,
    table: ProcessBound<Table>,
    pull: ProcessBound<Mutex<Option<Pull>>>,
    /// The step whose result it asks for.
    after: Option<ProcessBound<EarlyStep>>,
    output: ProcessBound<OutputSlot>,
}

impl RowsAhead {
    fn new(table: &Table, floats: usize, after: Option<&EarlyStep>) -> (Self, oneshot::Sender<Fetched>) {
        let (sender, pull) = oneshot::channel();
        let ahead = RowsAhead {
            floats,
            table: ProcessBound::new(table.clone()),
            pull: ProcessBound::new(Mutex::new(Some(pull))),
            after: after.cloned().map(ProcessBound::new),
            output: ProcessBound::new(OutputSlot::default()),
        };
        (ahead, sender)
    }

    /// Yields a copy without rows at once.
    pub(crate) fn unstarted(table: &Table, ids: &[u64]) -> Self {
        let (ahead, sender) = RowsAhead::new(table, ids.len() * table.dim(), None);
        let copy = CachedRows::new(table.clone(), ids.to_vec());
        let _ = sender.send(Fetched::new(copy, false, false));
        ahead
    }

    /// A pull of the same rows with the result of `step`. It yields what the sender is given.
    pub(crate) fn successor(&self, step: &EarlyStep) -> PyResult<(Self, oneshot::Sender<Fetched>)> {
        Ok(RowsAhead::new(self.table()?, self.floats, Some(step)))
    }

    pub(crate) fn take_pull(&self) -> PyResult<Pull> {
        let pull = self.pull.get()?.lock().unwrap_or_else(PoisonError::into_inner).take();
        pull.ok_or_else(|| InvalidArgument::new_err("these rows were already taken"))
    }

    pub(crate) fn after(&self) -> PyResult<Option<&EarlyStep>> {
        self.after.as_ref().map(ProcessBound::get).transpose()
    }

    pub(crate) fn table(&self) -> PyResult<&Table> {
        self.table.get()
    }
}

/// The rows of each pull, after a refresh of those that are due.
async fn refreshed(pulls: Vec<Pull>, is_due: impl Fn(&Fetched) -> bool) -> Result<Vec<Fetched>, Error> {
    let mut all = Vec::with_capacity(pulls.len());
    for pull in pulls {
        all.push(pull.await.map_err(|_| Error::Closed)?);
    }
    let mut due = Vec::new();
    for one in &mut all {
        if is_due(one) {
            due.push(&mut one.copy);
        } else {
            one.release_output();
        }
    }
    CachedRows::refresh_all(&mut due).await?;
    Ok(all)
}

fn arrays(py: Python<'_>, all: Result<Vec<Fetched>, Error>) -> PyResult<Vec<Rows<'_>>> {
    let all = all.map_err(|error| exception(py, error))?;
    Ok(all.into_iter().map(|one| PyArray1::from_vec(py, one.copy.into_rows())).collect())
}

#[pymethods]
impl RowsAhead {
    /// Returns at once. The pulls begin when the pushes in `after` have ended.
    #[staticmethod]
    fn start(
        py: Python<'_>,
        requests: Vec<(Py<TableHandle>, Ids<'_>)>,
        after: Vec<Py<PendingPush>>,
    ) -> PyResult<Vec<Self>> {
        let pushes = after.iter().map(|push| push.get().outcome()).collect::<PyResult<Vec<_>>>()?;
        let (mut all, mut senders, mut pulls) = (Vec::new(), Vec::new(), Vec::new());
        for (table, ids) in &requests {
            let (table, ids) = (table.get().table()?, ids.as_slice()?);
            let (pull, sender) = RowsAhead::new(table, ids.len() * table.dim(), None);
            all.push(CachedRows::new(table.clone(), ids.to_vec()));
            senders.push(sender);
            pulls.push(pull);
        }
        let pull = async move {
            join_all(pushes).await;
            let is_complete = CachedRows::refresh_all(&mut Vec::from_iter(&mut all)).await.is_ok();
            for (sender, copy) in senders.into_iter().zip(all) {
                // Nobody may want these rows any more.
                let _ = sender.send(Fetched::new(copy, is_complete, false));
            }
        };
        wait(py, async { drop(tokio::spawn(pull)) })?;
        Ok(pulls)
    }

    /// Returns at once. Has another thread make the output of a lookup without bags, when the rows have arrived.
    fn pool(&self, py: Python<'_>, pooling: OwnedPooling<'_>) -> PyResult<()> {
        let pool = pooling.detached()?;
        let slot = Arc::clone(self.output.get()?);
        let floats = self.floats;
        let earlier = self.take_pull()?;
        let (sender, pull) = oneshot::channel();
        *self.pull.get()?.lock().unwrap_or_else(PoisonError::into_inner) = Some(pull);
        let pooled = async move {
            let Ok(mut fetched) = earlier.await else { return };
            tokio::task::spawn_blocking(move || {
                let rows = fetched.copy.rows();
                // A pull that was cancelled may have none.
                fetched.output = (rows.len() == floats).then(|| (pool(rows), slot));
                let _ = sender.send(fetched);
            });
        };
        wait(py, async { drop(tokio::spawn(pooled)) })
    }

    /// After the rows were taken: the result of `pool`, unless they have changed since.
    fn take_output<'py>(&self, py: Python<'py>) -> PyResult<Option<(Rows<'py>, usize)>> {
        let pooled = self.output.get()?.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(pooled.map(|(buffer, start)| (PyArray1::from_vec(py, buffer), start)))
    }

    /// The rows of each pull. With `refresh`, or if the pull failed, they are first brought up to date.
    #[staticmethod]
    fn take(py: Python<'_>, pulls: Vec<Py<Self>>, refresh: bool) -> PyResult<Vec<Rows<'_>>> {
        let taken = pulls.iter().map(|ahead| ahead.get().take_pull()).collect::<PyResult<Vec<_>>>()?;
        let floats = pulls.iter().map(|ahead| ahead.get().floats).sum();
        arrays(py, transfer(py, floats, refreshed(taken, |one| refresh || !one.is_complete))?)
    }

    /// As `take` with `refresh`, for rows of one client that have probably not changed. It first asks whether the shards' logs
    /// have grown, and calls `meanwhile` during that round trip.
    #[staticmethod]
    #[pyo3(signature = (pulls, meanwhile=None))]
    fn take_unchanged<'py>(
        py: Python<'py>,
        pulls: Vec<Py<Self>>,
        meanwhile: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Vec<Rows<'py>>> {
        let Some(first) = pulls.first().map(Py::get) else { return Ok(Vec::new()) };
        let table = first.table()?.clone();
        let step = first.after()?.map(EarlyStep::identity);
        let taken = pulls.iter().map(|ahead| ahead.get().take_pull()).collect::<PyResult<Vec<_>>>()?;
        let current = async move {
            let ends = match LogEnds::of(&table, step).await {
                Ok(ends) => ends,
                Err(error @ Error::Unavailable { .. }) => return Err(error),
                // The refresh follows a table that has a new number, and reports any error that lasts.
                Err(_) => LogEnds::default(),
            };
            refreshed(taken, |one| !one.copy.is_current(&ends)).await
        };
        let all = match meanwhile {
            Some(meanwhile) => wait_after(py, &meanwhile, current)?,
            None => transfer(py, 0, current)?,
        };
        arrays(py, all)
    }
}
