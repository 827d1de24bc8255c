//! Rows that are pulled in the background for a later step.

use std::sync::{Mutex, PoisonError};

use evershard::{CachedRows, Error};
use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use numpy::PyArray1;
use pyo3::prelude::*;
use tokio::task::JoinHandle;

use crate::errors::{InvalidArgument, exception};
use crate::parts::{Ids, Rows};
use crate::pending::PendingPush;
use crate::process_bound::ProcessBound;
use crate::runtime::{transfer, wait};
use crate::table_handle::TableHandle;

/// Yields the rows and whether their pull succeeded. It ends by the client's deadline, also if nobody takes them.
type Pull = JoinHandle<(CachedRows, bool)>;

/// A pull of one table that was started early.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct RowsAhead {
    floats: usize,
    pull: ProcessBound<Mutex<Option<Pull>>>,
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
        let pushed = join_all(pushes).map(drop).shared();
        let mut wanted = Vec::with_capacity(requests.len());
        for (table, ids) in &requests {
            let (table, ids) = (table.get().table()?, ids.as_slice()?);
            wanted.push((ids.len() * table.dim(), CachedRows::new(table.clone(), ids.to_vec())));
        }
        let start = |(floats, mut rows): (usize, CachedRows)| {
            let pushed = pushed.clone();
            let pull = tokio::spawn(async move {
                pushed.await;
                let is_complete = rows.refresh().await.is_ok();
                (rows, is_complete)
            });
            RowsAhead { floats, pull: ProcessBound::new(Mutex::new(Some(pull))) }
        };
        wait(py, async { wanted.into_iter().map(start).collect() })
    }

    /// The rows of each pull. With `refresh`, or if the pull failed, they are first brought up to date.
    #[staticmethod]
    fn take(py: Python<'_>, pulls: Vec<Py<Self>>, refresh: bool) -> PyResult<Vec<Rows<'_>>> {
        let mut taken = Vec::with_capacity(pulls.len());
        for ahead in &pulls {
            let pull = ahead.get().pull.get()?.lock().unwrap_or_else(PoisonError::into_inner).take();
            let pull = pull.ok_or_else(|| InvalidArgument::new_err("these rows were already taken"))?;
            taken.push(async move {
                let (mut rows, is_complete) = pull.await.map_err(|_| Error::Closed)?;
                if refresh || !is_complete {
                    rows.refresh().await?;
                }
                Ok(rows.into_rows())
            });
        }
        let floats = pulls.iter().map(|ahead| ahead.get().floats).sum();
        let all = transfer(py, floats, try_join_all(taken))?.map_err(|error| exception(py, error))?;
        Ok(all.into_iter().map(|rows| PyArray1::from_vec(py, rows)).collect())
    }
}
