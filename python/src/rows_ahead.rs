//! Rows that are pulled in the background for a later step.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use evershard::{CachedRows, Error, Table};
use futures_util::future::join_all;
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::sync::oneshot;

use crate::errors::{InvalidArgument, exception};
use crate::parts::{Ids, Rows};
use crate::pending::PendingPush;
use crate::process_bound::ProcessBound;
use crate::runtime::{transfer, wait};
use crate::table_handle::TableHandle;

/// Yields the rows and whether their pull succeeded. It ends by the client's deadline, also if nobody takes them.
type Pull = oneshot::Receiver<(CachedRows, bool)>;

/// A pull of one table that was started early.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct RowsAhead {
    floats: usize,
    table: ProcessBound<Table>,
    pull: ProcessBound<Mutex<Option<Pull>>>,
    is_extended: AtomicBool,
}

impl RowsAhead {
    pub(crate) fn take_pull(&self) -> PyResult<Pull> {
        let pull = self.pull.get()?.lock().unwrap_or_else(PoisonError::into_inner).take();
        pull.ok_or_else(|| InvalidArgument::new_err("these rows were already taken"))
    }

    /// Takes the pull for further work, whose result goes to the sender.
    pub(crate) fn extend(&self) -> PyResult<(Pull, oneshot::Sender<(CachedRows, bool)>)> {
        let (earlier, (sender, pull)) = (self.take_pull()?, oneshot::channel());
        *self.pull.get()?.lock().unwrap_or_else(PoisonError::into_inner) = Some(pull);
        self.is_extended.store(true, Ordering::Relaxed);
        Ok((earlier, sender))
    }

    pub(crate) fn is_extended(&self) -> bool {
        self.is_extended.load(Ordering::Relaxed)
    }

    pub(crate) fn table(&self) -> PyResult<&Table> {
        self.table.get()
    }

    /// Yields a copy without rows at once.
    pub(crate) fn unstarted(table: &Table, ids: &[u64]) -> Pull {
        let (sender, pull) = oneshot::channel();
        let _ = sender.send((CachedRows::new(table.clone(), ids.to_vec()), false));
        pull
    }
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
            let (sender, pull) = oneshot::channel();
            all.push(CachedRows::new(table.clone(), ids.to_vec()));
            senders.push(sender);
            pulls.push(RowsAhead {
                floats: ids.len() * table.dim(),
                table: ProcessBound::new(table.clone()),
                pull: ProcessBound::new(Mutex::new(Some(pull))),
                is_extended: AtomicBool::new(false),
            });
        }
        let pull = async move {
            join_all(pushes).await;
            let is_complete = CachedRows::refresh_all(&mut Vec::from_iter(&mut all)).await.is_ok();
            for (sender, rows) in senders.into_iter().zip(all) {
                // Nobody may want these rows any more.
                let _ = sender.send((rows, is_complete));
            }
        };
        wait(py, async { drop(tokio::spawn(pull)) })?;
        Ok(pulls)
    }

    /// The rows of each pull. With `refresh`, or if the pull failed, they are first brought up to date.
    #[staticmethod]
    fn take(py: Python<'_>, pulls: Vec<Py<Self>>, refresh: bool) -> PyResult<Vec<Rows<'_>>> {
        let taken = pulls.iter().map(|ahead| ahead.get().take_pull()).collect::<PyResult<Vec<_>>>()?;
        let current = async move {
            let mut all = Vec::with_capacity(taken.len());
            for pull in taken {
                all.push(pull.await.map_err(|_| Error::Closed)?);
            }
            let mut due = Vec::new();
            for (rows, is_complete) in &mut all {
                due.extend((refresh || !*is_complete).then_some(rows));
            }
            CachedRows::refresh_all(&mut due).await?;
            Ok::<_, Error>(all)
        };
        let floats = pulls.iter().map(|ahead| ahead.get().floats).sum();
        let all = transfer(py, floats, current)?.map_err(|error| exception(py, error))?;
        Ok(all.into_iter().map(|(rows, _)| PyArray1::from_vec(py, rows.into_rows())).collect())
    }
}
