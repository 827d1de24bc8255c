//! Copies of tables, and their drafts. `python/evershard/rewriting.py` is the Python half.

use evershard::rewriting::RowCopy;
use numpy::PyReadonlyArray1;
use pyo3::prelude::*;

use crate::errors::exception;
use crate::parts::Ids;
use crate::runtime::wait;
use crate::table_handle::TableHandle;

/// See [`evershard_proto::run::draft_name`].
#[pyfunction(name = "_draft_name")]
pub(crate) fn draft_name(name: &str) -> String {
    evershard_proto::run::draft_name(name)
}

/// With `piece`, see [`RowCopy::with_weights`]. Otherwise it copies everything.
#[pyfunction(name = "_copy_rows")]
#[pyo3(signature = (source, target, with_state, step, piece = None))]
pub(crate) fn copy_rows(
    py: Python<'_>,
    source: &TableHandle,
    target: &TableHandle,
    with_state: bool,
    step: u64,
    piece: Option<(Option<u64>, Ids<'_>, PyReadonlyArray1<'_, f32>)>,
) -> PyResult<()> {
    let copy = RowCopy { source: source.table()?, target: target.table()?, with_state, step };
    let copying = match &piece {
        Some((after, ids, rows)) => copy.with_weights(*after, ids.as_slice()?, rows.as_slice()?),
        None => copy.all(),
    };
    wait(py, copying)?.map_err(|error| exception(py, error))
}
