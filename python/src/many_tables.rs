//! Opens and fills the tables of a model together.

use evershard::{Table, many_tables};
use numpy::PyArray1;
use pyo3::prelude::*;

use crate::connecting::Connection;
use crate::definitions;
use crate::parts::{Floats, Ids};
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

pub(crate) fn existing<'py>(
    py: Python<'py>,
    connection: &Connection,
    items: &[(Bound<'py, TableHandle>, Ids<'py>)],
) -> PyResult<Vec<Bound<'py, PyArray1<bool>>>> {
    let mut rows = Vec::with_capacity(items.len());
    for (table, ids) in items {
        rows.push((table.get().table()?, ids.as_slice()?));
    }
    let flags = connection.run(py, many_tables::existing(&rows))?;
    Ok(flags.iter().map(|flags| PyArray1::from_iter(py, flags.iter().map(|flag| *flag != 0))).collect())
}
