//! Opens and fills the tables of a model together.

use evershard::{Table, many_tables};
use numpy::{PyArray1, PyArrayMethods};
use pyo3::prelude::*;

use crate::connecting::Connection;
use crate::definitions;
use crate::parts::{Floats, Ids, Rows, aligned_rows};
use crate::table_handle::TableHandle;

type Handles = Vec<Option<TableHandle>>;

fn handles(tables: Vec<Option<Table>>) -> Handles {
    tables.into_iter().map(|table| table.map(TableHandle::new)).collect()
}

pub(crate) fn open(py: Python<'_>, connection: &Connection, names: &[String]) -> PyResult<Handles> {
    connection.run(py, many_tables::open(connection.client.get()?, names)).map(handles)
}

pub(crate) fn create(
    py: Python<'_>,
    connection: &Connection,
    tables: Vec<definitions::Table>,
) -> PyResult<Handles> {
    let definitions = tables.into_iter().map(definitions::table).collect::<PyResult<_>>()?;
    connection.run(py, many_tables::create(connection.client.get()?, definitions)).map(handles)
}

pub(crate) fn assign<'py>(
    py: Python<'py>,
    connection: &Connection,
    items: &[(Bound<'py, TableHandle>, Ids<'py>, Floats<'py>)],
) -> PyResult<()> {
    let mut rows = Vec::with_capacity(items.len());
    for (table, ids, values) in items {
        rows.push((table.get().table()?, ids.as_slice()?, values.as_slice()?));
    }
    connection.run(py, many_tables::assign(&rows))
}

/// The flat rows of each table, and which of them exist.
pub(crate) fn pull_with_exists<'py>(
    py: Python<'py>,
    connection: &Connection,
    items: &[(Bound<'py, TableHandle>, Ids<'py>)],
) -> PyResult<Vec<(Rows<'py>, Bound<'py, PyArray1<bool>>)>> {
    let mut results = Vec::with_capacity(items.len());
    for (table, ids) in items {
        results.push(aligned_rows(py, ids.as_slice()?.len() * table.get().table()?.dim())?);
    }
    let mut targets = results.iter().map(PyArrayMethods::try_readwrite).collect::<Result<Vec<_>, _>>()?;
    let mut pulls = Vec::with_capacity(items.len());
    for ((table, ids), target) in items.iter().zip(&mut targets) {
        pulls.push((table.get().table()?, ids.as_slice()?, target.as_slice_mut()?));
    }
    let floats = pulls.iter().map(|(_, _, out)| out.len()).sum();
    let flags = connection.transfer(py, floats, many_tables::pull_with_exists(&mut pulls))?;
    drop(targets);
    let exists = flags.iter().map(|flags| PyArray1::from_iter(py, flags.iter().map(|flag| *flag != 0)));
    Ok(results.into_iter().zip(exists).collect())
}
