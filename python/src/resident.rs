//! A worker's resident rows, and the spans that it commits.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::Table;
use evershard::resident::{self, Due, Lead};
use numpy::PyArrayMethods;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::allocator;
use crate::device_rows::Snapshot;
use crate::errors::{InvalidArgument, exception};
use crate::parts::{Floats, Ids, Rows, aligned_rows};
use crate::process_bound::ProcessBound;
use crate::runtime::{wait, wait_apart};
use crate::table_handle::TableHandle;

#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct ResidentRows(pub(crate) ProcessBound<resident::ResidentRows>);

#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Span(pub(crate) ProcessBound<resident::Span>);

fn wanted<'a>(items: &'a [(Py<TableHandle>, Ids<'_>)]) -> PyResult<Vec<(&'a Table, &'a [u64])>> {
    items.iter().map(|(table, ids)| Ok((table.get().table()?, ids.as_slice()?))).collect()
}

type Item<'py> = (Py<TableHandle>, Ids<'py>, Floats<'py>);
type BorrowedItem<'a> = (&'a Table, &'a [u64], &'a [f32]);

fn borrowed_items<'a>(items: &'a [Item<'_>]) -> PyResult<Vec<BorrowedItem<'a>>> {
    items
        .iter()
        .map(|(table, ids, values)| Ok((table.get().table()?, ids.as_slice()?, values.as_slice()?)))
        .collect()
}

#[pymethods]
impl ResidentRows {
    #[getter]
    fn clock(&self, py: Python<'_>) -> PyResult<u64> {
        let rows = self.0.get()?;
        Ok(py.detach(|| rows.clock()))
    }

    fn prefetch(&self, items: Vec<(Py<TableHandle>, Ids<'_>)>) -> PyResult<()> {
        self.0.get()?.prefetch(&wanted(&items)?);
        Ok(())
    }

    fn lookup<'py>(
        &self,
        py: Python<'py>,
        items: Vec<(Py<TableHandle>, Ids<'py>)>,
    ) -> PyResult<Vec<Rows<'py>>> {
        let wanted = wanted(&items)?;
        let arrays = wanted.iter().map(|(table, ids)| aligned_rows(py, ids.len() * table.dim()));
        let arrays = arrays.collect::<PyResult<Vec<_>>>()?;
        let mut borrowed = arrays.iter().map(|array| array.try_readwrite()).collect::<Result<Vec<_>, _>>()?;
        let mut outputs =
            borrowed.iter_mut().map(|array| array.as_slice_mut()).collect::<Result<Vec<_>, _>>()?;
        wait(py, self.0.get()?.lookup(&wanted, &mut outputs))?.map_err(|error| exception(py, error))?;
        drop(borrowed);
        Ok(arrays)
    }

    fn exists<'py>(
        &self,
        py: Python<'py>,
        table: &TableHandle,
        ids: Ids<'py>,
    ) -> PyResult<Bound<'py, numpy::PyArray1<u8>>> {
        let exists = wait(py, self.0.get()?.exists(table.table()?, ids.as_slice()?))?;
        Ok(numpy::PyArray1::from_vec(py, exists.map_err(|error| exception(py, error))?))
    }

    fn set_rates(&self, py: Python<'_>, rates: Vec<(Py<TableHandle>, f32)>) -> PyResult<()> {
        let rows = self.0.get()?;
        let rates =
            rates.iter().map(|(table, lr)| Ok((table.get().table()?, *lr))).collect::<PyResult<Vec<_>>>()?;
        py.detach(|| rows.set_rates(&rates)).map_err(|error| exception(py, error))
    }

    #[pyo3(signature = (items, written = Vec::new()))]
    fn train<'py>(&self, py: Python<'py>, items: Vec<Item<'py>>, written: Vec<Item<'py>>) -> PyResult<()> {
        let pushed = borrowed_items(&items)?;
        let written = borrowed_items(&written)?;
        wait(py, self.0.get()?.assign_and_train(&written, &pushed))?.map_err(|error| exception(py, error))
    }

    #[getter]
    fn has_open_step(&self, py: Python<'_>) -> PyResult<bool> {
        let rows = self.0.get()?;
        Ok(py.detach(|| rows.has_open_step()))
    }

    fn assign(&self, py: Python<'_>, table: &TableHandle, ids: Ids<'_>, weights: Floats<'_>) -> PyResult<()> {
        let assigned = self.0.get()?.assign(table.table()?, ids.as_slice()?, weights.as_slice()?);
        wait(py, assigned)?.map_err(|error| exception(py, error))
    }

    fn tick(&self, py: Python<'_>) -> PyResult<()> {
        let rows = self.0.get()?;
        py.detach(|| rows.tick()).map_err(|error| exception(py, error))
    }

    /// The memory of the rows that it evicts returns to the system at once.
    fn resize(&self, py: Python<'_>, capacity: usize) -> PyResult<()> {
        let rows = self.0.get()?;
        py.detach(|| {
            if rows.resize(capacity) {
                allocator::purge();
            }
        });
        Ok(())
    }

    fn due(&self, py: Python<'_>) -> PyResult<&'static str> {
        let rows = self.0.get()?;
        Ok(match py.detach(|| rows.due()) {
            Due::No => "no",
            Due::Soon => "soon",
            Due::Now => "now",
        })
    }

    /// False if the time is over, or the rows are closed.
    fn wait_until_wanted(&self, py: Python<'_>, seconds: f64) -> PyResult<bool> {
        let limit = Duration::try_from_secs_f64(seconds)
            .map_err(|error| InvalidArgument::new_err(error.to_string()))?;
        let wanted = self.0.get()?.wanted();
        wait_apart(py, async move { Ok(matches!(tokio::time::timeout(limit, wanted).await, Ok(Ok(())))) })
    }

    #[getter]
    fn hold(&self, py: Python<'_>) -> PyResult<u64> {
        let rows = self.0.get()?;
        Ok(py.detach(|| rows.hold()))
    }

    fn lead(&self, py: Python<'_>) -> PyResult<Lead> {
        wait(py, self.0.get()?.lead())?.map_err(|error| exception(py, error))
    }

    fn grant<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        let rows = self.0.get()?;
        let grant = py.detach(|| rows.grant()).map_err(|error| exception(py, error))?;
        Ok(PyBytes::new(py, &grant))
    }

    #[pyo3(signature = (lead, grant))]
    fn follow(&self, py: Python<'_>, lead: Lead, grant: Option<&[u8]>) -> PyResult<()> {
        let rows = self.0.get()?;
        py.detach(|| rows.follow(lead, grant)).map_err(|error| exception(py, error))
    }

    fn export_rows<'py>(
        &self,
        py: Python<'py>,
        items: Vec<(Py<TableHandle>, Ids<'py>)>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let rows = self.0.get()?;
        let wanted = wanted(&items)?;
        Ok(PyBytes::new(py, &py.detach(|| rows.export(&wanted))))
    }

    fn import_rows(&self, py: Python<'_>, exported: &[u8]) -> PyResult<()> {
        let rows = self.0.get()?;
        py.detach(|| rows.import(exported)).map_err(|error| exception(py, error))
    }

    fn cut(&self, py: Python<'_>) -> PyResult<Option<Span>> {
        let span = wait(py, self.0.get()?.cut())?.map_err(|error| exception(py, error))?;
        Ok(span.map(|span| Span(ProcessBound::new(span))))
    }

    fn let_go(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.0.get()?.let_go())?.map_err(|error| exception(py, error))
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.0.get()?.close())
    }

    fn statistics(&self, py: Python<'_>) -> PyResult<BTreeMap<&'static str, u64>> {
        let rows = self.0.get()?;
        let counts = py.detach(|| rows.statistics());
        Ok(BTreeMap::from([
            ("rows", counts.rows as u64),
            ("bytes", counts.bytes as u64),
            ("changed_bytes", counts.changed_bytes as u64),
            ("pulled_rows", counts.pulled_rows),
            ("waits", counts.waits),
            ("commits", counts.commits),
        ]))
    }
}

#[pymethods]
impl Span {
    #[getter]
    fn steps(&self) -> PyResult<u64> {
        Ok(self.0.get()?.steps())
    }

    #[getter]
    fn bytes(&self) -> PyResult<usize> {
        Ok(self.0.get()?.bytes())
    }

    #[getter]
    fn snapshot(&self) -> PyResult<Option<Snapshot>> {
        Ok(self.0.get()?.snapshot().map(|snapshot| Snapshot(ProcessBound::new(snapshot.clone()))))
    }
}
