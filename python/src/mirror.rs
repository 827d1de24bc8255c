//! The mirror of a job's local state, as the Python half holds it.

use std::sync::Arc;

use evershard::mirror::Mirror;
use numpy::PyReadonlyArray1;
use pyo3::prelude::*;

use crate::errors::exception;
use crate::process_bound::ProcessBound;
use crate::runtime::{transfer, wait, wait_apart};

#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct MirrorHandle(pub(crate) ProcessBound<Arc<Mirror>>);

#[pymethods]
impl MirrorHandle {
    fn put(
        &self,
        py: Python<'_>,
        run: &str,
        clock: u64,
        data: PyReadonlyArray1<'_, u8>,
        slots: u32,
    ) -> PyResult<()> {
        let data = data.as_slice()?;
        transfer(py, data.len() / 4, self.0.get()?.put(run, clock, data, slots))?
            .map_err(|error| exception(py, error))
    }

    fn store(
        &self,
        py: Python<'_>,
        run: &str,
        clock: u64,
        data: Option<PyReadonlyArray1<'_, u8>>,
    ) -> PyResult<bool> {
        let data = data.as_ref().map(|data| data.as_slice()).transpose()?;
        wait(py, self.0.get()?.store(run, clock, data))?.map_err(|error| exception(py, error))
    }

    fn holds(&self, py: Python<'_>, clock: u64) -> PyResult<bool> {
        let mirror = self.0.get()?.clone();
        wait_apart(py, async move { Ok(mirror.holds(clock).await) })
    }
}
