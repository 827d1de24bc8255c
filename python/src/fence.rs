//! Handles whose writes end with a worker.

use pyo3::prelude::*;

use crate::connection::Connection;
use crate::errors::exception;
use crate::process_bound::ProcessBound;
use crate::table_handle::TableHandle;
use crate::tensor_handle::TensorHandle;

/// See [`evershard::fence`].
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Fence(pub(crate) ProcessBound<evershard::fence::Fence>);

#[pymethods]
impl Fence {
    #[new]
    fn new(py: Python<'_>, connection: &Connection, ticket: &str) -> PyResult<Self> {
        let client = connection.client.get()?;
        let fence =
            connection.run(py, async { Ok(evershard::fence::Fence::new(client, ticket.parse()?)) })?;
        Ok(Fence(ProcessBound::new(fence)))
    }

    #[getter]
    fn ticket(&self) -> PyResult<String> {
        Ok(self.0.get()?.ticket().to_string())
    }

    fn table(&self, table: &TableHandle) -> PyResult<TableHandle> {
        Ok(TableHandle::new(self.0.get()?.table(table.table()?)))
    }

    fn tensor(&self, py: Python<'_>, tensor: &TensorHandle) -> PyResult<TensorHandle> {
        let fenced = self.0.get()?.tensor(tensor.tensor()?);
        fenced.map(TensorHandle::new).map_err(|error| exception(py, error))
    }
}
