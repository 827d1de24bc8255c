//! The bytes of a local state as packed rows, and back.

use evershard_proto::state_table::DIM;
use evershard_proto::state_table::packed::{self, ROW_BYTES};
use numpy::{PyArrayMethods, PyReadonlyArray1};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::parts::{Floats, Rows, new_rows};

#[pyfunction]
pub(crate) fn pack_state<'py>(py: Python<'py>, bytes: PyReadonlyArray1<'py, u8>) -> PyResult<Rows<'py>> {
    let bytes = bytes.as_slice()?;
    let rows = new_rows(py, bytes.len().div_ceil(ROW_BYTES) * DIM as usize)?;
    let mut borrowed = rows.try_readwrite()?;
    let floats = borrowed.as_slice_mut()?;
    py.detach(|| packed::pack(bytes, floats.as_chunks_mut().0));
    drop(borrowed);
    Ok(rows)
}

#[pyfunction]
pub(crate) fn unpack_state<'py>(py: Python<'py>, floats: Floats<'py>) -> PyResult<Bound<'py, PyBytes>> {
    let (rows, _) = floats.as_slice()?.as_chunks();
    PyBytes::new_with(py, rows.len() * ROW_BYTES, |bytes| {
        py.detach(|| packed::unpack(rows, bytes.as_chunks_mut().0));
        Ok(())
    })
}
