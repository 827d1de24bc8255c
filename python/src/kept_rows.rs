//! A copy of some rows that is read repeatedly.

use std::sync::{Mutex, PoisonError};

use evershard::CachedRows;
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::errors::{InvalidArgument, exception};
use crate::parts::{Ids, Rows};
use crate::process_bound::ProcessBound;
use crate::runtime::transfer;
use crate::table_handle::TableHandle;

/// The rows of fixed ids. Each read after the first transfers only the rows that have changed.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct KeptRows {
    floats: usize,
    /// `None` during a read, and after one that failed.
    rows: ProcessBound<Mutex<Option<CachedRows>>>,
}

#[pymethods]
impl KeptRows {
    /// Pulls nothing yet.
    #[staticmethod]
    fn of(table: Py<TableHandle>, ids: Ids<'_>) -> PyResult<Self> {
        let (table, ids) = (table.get().table()?, ids.as_slice()?);
        let rows = CachedRows::new(table.clone(), ids.to_vec());
        Ok(KeptRows { floats: ids.len() * table.dim(), rows: ProcessBound::new(Mutex::new(Some(rows))) })
    }

    /// A copy of the current rows.
    fn read<'py>(&self, py: Python<'py>) -> PyResult<Rows<'py>> {
        let slot = self.rows.get()?;
        let taken = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let mut rows =
            taken.ok_or_else(|| InvalidArgument::new_err("these rows are in use, or their pull failed"))?;
        transfer(py, self.floats, rows.refresh())?.map_err(|error| exception(py, error))?;
        let copy = PyArray1::from_slice(py, rows.rows());
        *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(rows);
        Ok(copy)
    }
}
