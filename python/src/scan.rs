//! A table being read whole, as the Python half holds it.
//!
//! Invariant: one thread asks for the next piece at a time; another one that does so meanwhile is refused.

use std::sync::{Mutex, PoisonError};

use evershard::{ScanOptions, ScanPiece, TableScan};
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::errors::{InvalidArgument, exception};
use crate::process_bound::ProcessBound;
use crate::runtime::wait;
use crate::table_handle::TableHandle;

/// Ids and values.
type Piece<'py> = (Bound<'py, PyArray1<u64>>, Bound<'py, PyArray1<f32>>);

/// Begins to read the ids and the usage of a table's rows from the leaders. The pieces have no values.
#[pyfunction(name = "_scan_usage")]
pub(crate) fn scan_usage(table: &TableHandle) -> PyResult<ScanHandle> {
    Ok(ScanHandle::new(table.table()?.scan(ScanOptions::default()).with_usage().without_weights()))
}

/// A scan of one connection.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct ScanHandle {
    /// `None` while a thread asks for the next piece.
    scan: ProcessBound<Mutex<Option<TableScan>>>,
}

#[pymethods]
impl ScanHandle {
    /// The next ids and values, or `None` at the end. After an error it goes on where it was.
    fn next_piece<'py>(&self, py: Python<'py>) -> PyResult<Option<Piece<'py>>> {
        Ok(self
            .next(py)?
            .map(|piece| (PyArray1::from_vec(py, piece.ids), PyArray1::from_vec(py, piece.values))))
    }

    /// The same with each row's updates, frequency and last step, one row after the other.
    fn next_piece_with_usage<'py>(
        &self,
        py: Python<'py>,
    ) -> PyResult<Option<(Piece<'py>, Bound<'py, PyArray1<i64>>)>> {
        let Some(ScanPiece { ids, values, usage, .. }) = self.next(py)? else { return Ok(None) };
        let usage = usage
            .iter()
            .flat_map(|row| [row.updates.into(), row.frequency.into(), row.last_step.cast_signed()]);
        Ok(Some((
            (PyArray1::from_vec(py, ids), PyArray1::from_vec(py, values)),
            PyArray1::from_iter(py, usage),
        )))
    }
}

impl ScanHandle {
    fn next(&self, py: Python<'_>) -> PyResult<Option<ScanPiece>> {
        let held = || self.scan.get().map(|scan| scan.lock().unwrap_or_else(PoisonError::into_inner));
        let mut scan = held()?.take().ok_or_else(|| {
            InvalidArgument::new_err("another thread reads from this scan, or was interrupted")
        })?;
        let read = wait(py, async {
            let piece = scan.next_piece().await;
            (scan, piece)
        });
        let (scan, piece) = read?;
        *held()? = Some(scan);
        piece.map_err(|error| exception(py, error))
    }

    pub(crate) fn new(scan: TableScan) -> Self {
        ScanHandle { scan: ProcessBound::new(Mutex::new(Some(scan))) }
    }
}
