//! A table as the Python half holds it: the client's handle.
//!
//! Not here: operations, which all go through a connection.

use std::sync::Arc;

use evershard::{Binding, Encoding, Table};
use evershard_proto::precision::Precision;
use numpy::PyReadonlyArray1;
use pyo3::prelude::*;

use crate::errors::InvalidArgument;
use crate::process_bound::ProcessBound;

/// A table of one connection.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct TableHandle {
    #[pyo3(get)]
    name: String,
    #[pyo3(get)]
    dim: usize,
    #[pyo3(get)]
    number: u32,
    /// How gradients pushed through it travel.
    #[pyo3(get)]
    encoding: &'static str,
    /// How the servers store its weights.
    #[pyo3(get)]
    dtype: &'static str,
    binding: Arc<Binding>,
    table: ProcessBound<Table>,
}

#[pymethods]
impl TableHandle {
    #[getter]
    fn needs_steps(&self) -> PyResult<bool> {
        Ok(crate::definitions::needs_steps(self.table()?.definition()))
    }

    /// As it was when the handle was made.
    #[getter]
    fn id_type(&self) -> PyResult<i32> {
        Ok(self.table()?.definition().id_type)
    }

    /// Whether its rules record each row's frequency, and its last step.
    #[getter]
    fn records(&self) -> PyResult<(bool, bool)> {
        let eviction = self.table()?.definition().eviction.unwrap_or_default();
        Ok((eviction.max_rows > 0, eviction.steps_to_live > 0 || eviction.half_life_steps > 0))
    }

    /// The origin of the table that it means now, and whether it has written. Works in a forked child too.
    #[getter]
    fn binding(&self) -> (u32, bool) {
        (self.binding.origin(), self.binding.has_written())
    }

    /// Whether it can replace a handle of another connection that has this `binding`.
    fn continues(&self, origin: u32, has_written: bool) -> PyResult<bool> {
        Ok(self.table()?.continues(origin, has_written))
    }

    /// The same table; gradients pushed through this handle travel as `encoding`.
    fn with_encoding(&self, encoding: &str) -> PyResult<TableHandle> {
        let Some(encoding) = Encoding::ALL.into_iter().find(|known| known.name() == encoding) else {
            let names = Encoding::ALL.map(Encoding::name).join(", ");
            return Err(InvalidArgument::new_err(format!("encoding is one of {names}, not {encoding:?}")));
        };
        let table = self.table()?.clone().with_encoding(encoding);
        Ok(TableHandle { encoding: encoding.name(), ..TableHandle::new(table) })
    }

    /// The same table, for one push in which each row stands for this many occurrences of its id.
    fn with_counts(&self, times: PyReadonlyArray1<'_, u32>) -> PyResult<TableHandle> {
        let table = self.table()?.clone().with_counts(times.as_slice()?);
        Ok(TableHandle { encoding: self.encoding, ..TableHandle::new(table) })
    }
}

impl TableHandle {
    pub(crate) fn new(table: Table) -> Self {
        TableHandle {
            name: table.name().to_owned(),
            dim: table.dim(),
            number: table.origin(),
            encoding: Encoding::F32.name(),
            dtype: Precision::of(table.definition()).name(),
            binding: table.binding(),
            table: ProcessBound::new(table),
        }
    }

    /// # Errors
    /// This is a forked child.
    pub(crate) fn table(&self) -> PyResult<&Table> {
        self.table.get()
    }
}
